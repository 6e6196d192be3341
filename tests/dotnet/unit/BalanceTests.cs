using System;
using System.Collections.Concurrent;
using System.Linq;
using System.Threading.Tasks;
using ZmqAgents.Nodes;
using ZmqAgents.Wire;
using static ZmqAgents.Tests.Internals;

namespace ZmqAgents.Tests
{
    /// <summary>Stateless policies, from a sender that hosts the type itself.</summary>
    internal static class BalanceTests
    {
        public static async Task RoundRobinSharesCalls() =>
            Expect.Equal("5 5", await Shares("round_robin", areEvents: false));

        public static async Task RoundRobinSharesEvents() =>
            Expect.Equal("5 5", await Shares("round_robin", areEvents: true));

        public static async Task LeastLoadedCountsTheSendersOwnCalls() =>
            Expect.Equal("5 5", await Shares("least_loaded", areEvents: false));

        public static async Task LocalFirstKeepsCallsAtTheSender() =>
            Expect.Equal("10 0", await Shares("local_first", areEvents: false));

        public static async Task MovedRedirectsOnlyItsOwnCall()
        {
            using (var lab = new Lab())
            {
                var released = Signal();
                var sender = await Scripted.Host(
                    lab, "a", (text, token) => released.Task.ContinueWith(_ => "sender"), "local_first");
                var other = await Scripted.Host(lab, "a", (text, token) => Task.FromResult("other"), "local_first");
                var to = new ArraySegment<byte>(other.Node.Id.ToBytes());
                var moved = new Error { Code = (long)ErrorCode.Moved, Payload = to };
                var serving = sender.Node.Traffic.Serving;

                var first = sender.SendMessageAsync<string>("job", new AgentId("a"));
                sender.Node.Post(() => serving.Answer(serving.Find(null, callId: 1), moved));
                released.SetResult(true);

                Expect.Equal("other", await first);
                Expect.Equal("sender", await sender.SendMessageAsync<string>("job", new AgentId("a")));
            }
        }

        /// <summary>How many of ten unfinished messages the sender and another host get.</summary>
        private static async Task<string> Shares(string policy, bool areEvents)
        {
            using (var lab = new Lab())
            {
                var hosts = new ConcurrentQueue<string>();
                var sender = await Scripted.Host(lab, "a", Noting("sender", hosts), policy);
                await Scripted.Host(lab, "a", Noting("other", hosts), policy);
                for (int i = 0; i < 10; i++)
                {
                    Forget(areEvents
                        ? sender.PublishMessageAsync("job", new TopicId("work"))
                        : sender.SendMessageAsync("job", new AgentId("a")));
                }
                await Until(sender, node => hosts.Count == 10);
                return $"{hosts.Count(one => one == "sender")} {hosts.Count(one => one == "other")}";
            }
        }

        private static Script Noting(string host, ConcurrentQueue<string> hosts) => async (text, token) =>
        {
            hosts.Enqueue(host);
            while (hosts.Count < 10)
            {
                await Task.Delay(5, token);
            }
            return text;
        };
    }
}
