using System;
using System.Threading.Tasks;

namespace ZmqAgents.Bench
{
    public class Ask
    {
        public string Text { get; set; }
    }

    public class Answer
    {
        public string Text { get; set; }
    }

    public class Echo : RoutedAgent
    {
        [RpcMethod]
        public Task<Answer> OnAsk(Ask message) => Task.FromResult(new Answer { Text = message.Text });
    }

    /// <summary>
    /// Answers calls as the Python agent of the bench does, until its input ends. The argument is the cluster.
    /// </summary>
    internal static class Program
    {
        private static void Main(string[] arguments) => Run(arguments[0]).GetAwaiter().GetResult();

        private static async Task Run(string cluster)
        {
            var runtime = await DistributedRuntime.CreateAsync(cluster: cluster);
            await Echo.RegisterAsync(runtime, "echo", () => new Echo());
            await runtime.StartAsync();
            Console.WriteLine("started");
            await Console.In.ReadToEndAsync();
            await runtime.StopAsync();
        }
    }
}
