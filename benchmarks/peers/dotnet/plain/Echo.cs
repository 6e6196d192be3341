using System;
using System.Diagnostics;
using System.Linq;
using System.Text.Json;
using System.Threading;
using System.Threading.Tasks;

namespace ZmqAgents.Bench
{
    public class Echo : RoutedAgent
    {
        [RpcMethod]
        public Task<Answer> OnAsk(Ask message) => Task.FromResult(new Answer { Text = message.Text });
    }

    /// <summary>One line of the input: calls to some agents of a type, in turn.</summary>
    public record Load(string Type, int Agents, string Text, int InFlight, double Seconds);

    /// <summary>
    /// Answers or makes calls as the Python sides of the bench do, until its input ends. The arguments are the cluster,
    /// and "server" or "caller". It is also built with the library of the baseline release.
    /// </summary>
    internal static class Program
    {
        private static async Task Main(string[] arguments)
        {
            var runtime = await DistributedRuntime.CreateAsync(cluster: arguments[0]);
            if (arguments[1] == "server")
            {
                await Echo.RegisterAsync(runtime, "echo", () => new Echo());
            }
            await runtime.StartAsync();
            Console.WriteLine("started");
            while (await Task.Run(Console.ReadLine) is string line)
            {
                Console.WriteLine(JsonSerializer.Serialize(await Call(runtime, JsonSerializer.Deserialize<Load>(line))));
            }
            await runtime.StopAsync();
        }

        private static async Task<object> Call(DistributedRuntime runtime, Load load)
        {
            var agents = Enumerable.Range(0, load.Agents).Select(key => new AgentId(load.Type, $"{key}")).ToArray();
            var ask = new Ask { Text = load.Text };
            var clock = Stopwatch.StartNew();
            int calls = 0;
            await Task.WhenAll(Enumerable.Range(0, load.InFlight).Select(async _ =>
            {
                do
                {
                    var agent = agents[Interlocked.Increment(ref calls) % agents.Length];
                    if ((await runtime.SendMessageAsync<Answer>(ask, agent)).Text != ask.Text)
                    {
                        throw new InvalidOperationException("the echo differs");
                    }
                }
                while (clock.Elapsed.TotalSeconds < load.Seconds);
            }));
            return new { calls, seconds = clock.Elapsed.TotalSeconds };
        }
    }
}
