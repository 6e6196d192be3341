// A program that follows the previous release's manual, and uses nothing newer.
using System;
using System.Collections.Generic;
using System.Linq;
using System.Reflection;
using System.Threading.Tasks;
using ZmqAgents;

namespace Released
{
    public class Visitor
    {
        [WireName("login")]
        public string Name { get; set; }
    }

    [WireName("Point")]
    public struct Vector
    {
        public int X, Y;
    }

    [TypeSubscription("steps")]
    public class Walker : RoutedAgent
    {
        private long _steps;

        [RpcMethod]
        public Task<long> Walk(long steps) => Task.FromResult(_steps += steps);

        [EventMethod]
        public Task OnSteps(long steps, MessageContext context) => Walk(steps);

        [RpcMethod]
        private async Task<string> Locate(Visitor user, MessageContext context)
        {
            var place = await SendMessageAsync<Vector>(user.Name, new AgentId("map"), null, context.CancellationToken);
            return $"{user.Name} is at {place.X}, {place.Y}";
        }

        public override Task<IDictionary<string, object>> SaveStateAsync() =>
            Task.FromResult<IDictionary<string, object>>(new Dictionary<string, object> { ["steps"] = _steps });

        public override Task LoadStateAsync(IDictionary<string, object> state) =>
            SendMessageAsync<long>(state["steps"], Id);
    }

    public static class Program
    {
        public static void Main() => RunAsync().GetAwaiter().GetResult();

        private static async Task RunAsync()
        {
            var runtime = await DistributedRuntime.CreateAsync(new RuntimeSettings { Discovery = "none" });
            await RoutedAgent.RegisterAsync(runtime, "walker", () => new Walker());
            await runtime.StartAsync();
            Say("interface", string.Join(";", Interface()));
            Say("started", runtime.Endpoints[0]);
            await Console.In.ReadLineAsync();
            await runtime.StopAsync();
            Say("stopped", "");
        }

        /// <summary>The signatures that a program can refer to, in the library that is loaded.</summary>
        private static IEnumerable<string> Interface()
        {
            const BindingFlags All =
                BindingFlags.Public | BindingFlags.NonPublic | BindingFlags.Instance | BindingFlags.Static;
            return typeof(RoutedAgent).Assembly.GetExportedTypes().SelectMany(type =>
                type.GetMethods(All).Concat<MethodBase>(type.GetConstructors(All))
                    .Where(method => method.IsPublic || method.IsFamily)
                    .Select(method => $"{type} : {type.BaseType} {(method.IsVirtual ? "virtual " : "")}{method}"));
        }

        private static void Say(string what, string value) =>
            Console.WriteLine($"{{\"what\": \"{what}\", \"value\": \"{value}\"}}");
    }
}
