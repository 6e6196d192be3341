using System;
using System.Collections.Generic;
using System.Linq;
using System.Threading.Tasks;
using ZmqAgents.Transport;
using static ZmqAgents.Tests.Internals;

namespace ZmqAgents.Tests
{
    public class Word
    {
        public string Text { get; set; }
    }

    public class Counting : RoutedAgent
    {
        private int _inside;

        /// <summary>Detects whether another handler of this agent runs in parallel.</summary>
        [RpcMethod]
        public async Task<int> OnWord(Word message)
        {
            if (++_inside != 1)
            {
                throw new InvalidOperationException("two handlers at once");
            }
            await Task.FromResult(true);
            _inside--;
            return message.Text.Length;
        }
    }

    [TypeSubscription("stuck")]
    public class Stuck : RoutedAgent
    {
        [EventMethod]
        public Task OnWord(Word message, MessageContext context) => Task.Delay(-1, context.CancellationToken);
    }

    /// <summary>Tests of runtimes within one process, which need no other program.</summary>
    internal static class RuntimeTests
    {
        public static async Task LocalAndRemoteCallsGetResponses()
        {
            string cluster = "test-" + Guid.NewGuid().ToString("N");
            var host = await Start(cluster, null, "counting");
            var caller = await Start(cluster, host.Endpoints[0], null);

            Expect.Equal(5, await host.SendMessageAsync<int>(new Word { Text = "hello" }, new AgentId("counting")));
            var calls = Enumerable.Range(1, 200).Select(size =>
                caller.SendMessageAsync<int>(new Word { Text = new string('x', size) }, new AgentId("counting")));
            Expect.Equal(true, (await Task.WhenAll(calls)).SequenceEqual(Enumerable.Range(1, 200)));

            await caller.StopAsync();
            await host.StopAsync();
        }

        public static async Task SlowSeedIsNotDialledAgainAsAMember()
        {
            string cluster = "test-" + Guid.NewGuid().ToString("N");
            var slow = await Start(cluster, null, "counting");
            var quick = await Start(cluster, slow.Endpoints[0], null);
            await Until(quick, node => node.Homes.Find("counting/default") != null);
            var thawed = Signal();
            await Freeze(slow, thawed.Task);

            var caller = await Start(cluster, slow.Endpoints[0] + "," + quick.Endpoints[0], null);
            int dialled = 0;
            await Until(caller, node =>
            {
                var connections = Private<HashSet<Connection>>(node.Sockets, "_connections");
                dialled = connections.Count(connection => connection.Endpoint == slow.Endpoints[0]);
                return node.Table.Find(NodeOf(slow).Id) != null;
            });
            thawed.SetResult(true);
            int length = await caller.SendMessageAsync<int>(new Word { Text = "hello" }, new AgentId("counting"));
            await Task.WhenAll(caller.StopAsync(), quick.StopAsync(), slow.StopAsync());

            Expect.Equal(1, dialled, "connections");
            Expect.Equal(5, length);
        }

        public static async Task CallAfterStopIsRejected()
        {
            var runtime = await Start("test-" + Guid.NewGuid().ToString("N"), null, "counting");
            await runtime.StopAsync();

            await Expect.ThrowsAsync<DeliveryException>(() =>
                runtime.SendMessageAsync(new Word(), new AgentId("counting")));
            await Expect.ThrowsAsync<DeliveryException>(() =>
                runtime.PublishMessageAsync(new Word(), new TopicId("words")));
            await runtime.StopAsync();
        }

        public static async Task UsageErrorsAreReportedImmediately()
        {
            var runtime = await Make("test", null);
            await Expect.ThrowsAsync<InvalidOperationException>(() =>
                runtime.SendMessageAsync(new Word(), new AgentId("counting")));
            await Counting.RegisterAsync(runtime, "counting", () => new Counting());
            await Expect.ThrowsAsync<InvalidOperationException>(() =>
                Counting.RegisterAsync(runtime, "counting", () => new Counting()));
            await Expect.ThrowsAsync<ArgumentException>(() =>
                Counting.RegisterAsync(runtime, "a/b", () => new Counting()));
            await Expect.ThrowsAsync<ArgumentException>(() =>
                Counting.RegisterAsync(runtime, "other", () => new Counting(), "nearest"));
            await Expect.ThrowsAsync<ConfigException>(() => DistributedRuntime.CreateAsync(seeds: "localhost"));
            await Expect.ThrowsAsync<ConfigException>(() => DistributedRuntime.CreateAsync(new RuntimeSettings
            {
                Listen = "all",
            }));
            Expect.Throws<ArgumentException>(() => new AgentId("a/b"));
            Expect.Throws<InvalidOperationException>(() => new Counting());
            await runtime.StopAsync();
        }

        public static void SettingsAcceptCommonSpellings()
        {
            var read = new RuntimeSettings
            {
                Seeds = "a:1 TCP://b:2/", Discovery = "False", Listen = " LocalHost ",
            }.Read();
            Expect.Equal("tcp://a:1 tcp://b:2", string.Join(" ", read.Seeds));
            Expect.Equal("127.0.0.1", read.Listen.Single());
            Expect.Equal(false, read.UsesMdns);
        }

        public static async Task StuckSubscriberBlocksOnlyItsPublisher()
        {
            const int Window = 8192;
            var runtime = await Make("test-" + Guid.NewGuid().ToString("N"), null);
            await Stuck.RegisterAsync(runtime, "stuck", () => new Stuck());
            await runtime.StartAsync();
            var topic = new TopicId("stuck");
            var sent = Enumerable.Range(0, Window + 1).Select(i => runtime.PublishMessageAsync(new Word(), topic)).ToList();

            await Task.WhenAll(sent.Take(Window));
            await runtime.PublishMessageAsync(new Word(), new TopicId("other"));
            Expect.Equal(false, sent[Window].IsCompleted);

            await runtime.StopAsync(TimeSpan.Zero);
            await Expect.ThrowsAsync<DeliveryException>(() => sent[Window]);
        }

        public static async Task SlowCallTimesOut()
        {
            var runtime = await Start("test-" + Guid.NewGuid().ToString("N"), null, null);
            var call = runtime.SendMessageAsync(new Word(), new AgentId("nobody"), TimeSpan.FromMilliseconds(50));
            await Expect.ThrowsAsync<CallTimeoutException>(() => call);
            await runtime.StopAsync();
        }

        private static async Task<DistributedRuntime> Start(string cluster, string seeds, string type)
        {
            var runtime = await Make(cluster, seeds);
            if (type != null)
            {
                await Counting.RegisterAsync(runtime, type, () => new Counting());
            }
            await runtime.StartAsync();
            return runtime;
        }

        private static Task<DistributedRuntime> Make(string cluster, string seeds) => DistributedRuntime.CreateAsync(
            new RuntimeSettings
            {
                Cluster = cluster, Seeds = seeds, Discovery = "none", Listen = "loopback", Log = text => { },
            });
    }
}
