using System;
using System.Collections.Concurrent;
using System.Linq;
using System.Threading.Tasks;
using ZmqAgents.Hosting;
using ZmqAgents.Links;
using ZmqAgents.Nodes;
using ZmqAgents.Wire;
using static ZmqAgents.Tests.Internals;

namespace ZmqAgents.Tests
{
    /// <summary>Calls, events and states for a member that only others can reach.</summary>
    internal static class OutOfReachTests
    {
        private const string NoPath = "is a member, but neither process can connect to the other";
        private static readonly TopicId Work = new TopicId("work", "x");
        private static readonly TimeSpan LongGrace = Deadline + Deadline;

        public static async Task CallFailsAtTheLimit()
        {
            using (var lab = new Lab())
            {
                var far = await FarMember.Join(await lab.Caller());
                var call = far.Runtime.SendMessageAsync<string>("hi", new AgentId("a", "x"));
                await Until(far.Runtime, node => node.Traffic.Calls.Count == 1);
                await far.ResetLink(times: 20);
                Expect.Equal(false, call.IsCompleted);

                await far.PassTheLimit();

                Expect.Contains(NoPath, (await Expect.ThrowsAsync<UndeliverableException>(() => Within(call))).Message);
            }
        }

        public static async Task EventIsReportedAtTheLimitAndTheStopEnds()
        {
            using (var lab = new Lab())
            {
                var far = await FarMember.Join(await lab.Caller());
                await far.Runtime.PublishMessageAsync("hi", Work);
                await far.ResetLink();
                var stop = far.Runtime.StopAsync(LongGrace);

                await far.PassTheLimit();

                Expect.Contains("an event of topic work/x does not reach a/x", lab.Log);
                Expect.Contains(NoPath, lab.Log);
                await Within(stop);
            }
        }

        public static async Task EventWaitsForAWrongClockUntilTheLimit()
        {
            using (var lab = new Lab())
            {
                var far = await FarMember.Join(await lab.Caller());
                await far.Runtime.PublishMessageAsync("hi", Work);
                await Until(far.Runtime, node => node.Peers.Get(far.Id).IsCutByClock = true);
                await far.ResetLink();
                Expect.Equal("", lab.Log);

                await far.PassTheLimit();

                Expect.Contains("does not reach a/x: the clock of", lab.Log);
            }
        }

        public static async Task EventsWithinTheLimitStayInOrderHoweverOftenTheLinkIsReset()
        {
            using (var lab = new Lab())
            {
                var handled = new ConcurrentQueue<string>();
                await Scripted.Host(lab, "a", (text, token) =>
                {
                    handled.Enqueue(text);
                    return Task.FromResult(text);
                });
                var far = await FarMember.Join(await lab.Caller());
                foreach (string text in new[] { "1", "2", "3" })
                {
                    await far.Runtime.PublishMessageAsync(text, Work);
                    await far.ResetLink(times: 5);
                }

                await far.Die();

                await Until(far.Runtime, node => node.Traffic.Publishing.Count == 0);
                Expect.Equal("1 2 3", string.Join(" ", handled));
            }
        }

        public static async Task PublisherThatWaitsForCapacityFailsAtTheLimit()
        {
            using (var lab = new Lab())
            {
                var far = await FarMember.Join(await lab.Caller());
                var large = new byte[Windows.EventBytes / 2];
                await far.Runtime.PublishMessageAsync(large, Work);
                await far.Runtime.PublishMessageAsync(large, Work);
                var waiting = far.Runtime.PublishMessageAsync("hi", Work);
                await Until(far.Runtime, node => node.Traffic.Publishing.Count == 3);
                await far.ResetLink();
                Expect.Equal(false, waiting.IsCompleted);

                await far.PassTheLimit();

                await Until(far.Runtime, node => waiting.IsCompleted || node.Traffic.Publishing.Count > 0);
                Expect.Equal(true, waiting.IsFaulted);
                Expect.Contains(NoPath, (await Expect.ThrowsAsync<UndeliverableException>(() => waiting)).Message);
            }
        }

        public static async Task EventThatStillWaitsAtTheStopIsReported()
        {
            using (var lab = new Lab())
            {
                var far = await FarMember.Join(await lab.Caller());
                await far.Runtime.PublishMessageAsync("hi", Work);

                await Within(far.Runtime.StopAsync(TimeSpan.Zero));

                Expect.Contains("does not reach a/x: this process has stopped", lab.Log);
            }
        }

        public static async Task AgentsThatAreBoundForItLetTheOthersLeave()
        {
            using (var lab = new Lab())
            {
                var loaded = Signal();
                var old = await lab.Host(() => new Sum());
                await RoutedAgent.RegisterAsync(old, "b", () => new Sum());
                var next = await lab.Make();
                await RoutedAgent.RegisterAsync(next, "a", () => new Sum());
                await RoutedAgent.RegisterAsync(
                    next, "b", () => new Sum { OnLoad = agent => Task.FromResult(loaded.TrySetResult(true)) });
                await lab.Start(next);
                await AddToAll(old, "a", 600, 1);
                await AddToAll(old, "b", 1, 1);
                var far = await FarMember.Join(old);

                var stop = old.StopAsync(LongGrace);
                await Within(loaded.Task);
                await far.Die();
                await stop;

                Expect.Equal(601L, await AddToAll(next, "a", 600, 0) + await AddToAll(next, "b", 1, 0));
            }
        }

        public static void CallThatItsHostHasHeldTooLongIsUndeliverable()
        {
            var error = new Error { Code = (long)ErrorCode.Deadline, Text = "a/x waits for its next host" };
            Expect.Equal(typeof(CallTimeoutException), Errors.Decode(error, "a/x", "python").GetType());

            error.Exception = "autogen_core.exceptions.UndeliverableException";
            var thrown = Errors.Decode(error, "a/x", "python");

            Expect.Equal(typeof(UndeliverableException), thrown.GetType());
            Expect.Contains(error.Text, thrown.Message);
        }

        private static async Task<long> AddToAll(DistributedRuntime caller, string type, int count, long number) =>
            (await Task.WhenAll(Enumerable.Range(0, count).Select(
                key => caller.SendMessageAsync<long>(number, new AgentId(type, $"{key}"), Deadline)))).Sum();

        /// <summary>The home of the type "a" for one runtime. It has no endpoint; the test resets its link.</summary>
        private sealed class FarMember
        {
            public readonly NodeId Id = NodeId.Make(1);
            public DistributedRuntime Runtime;

            public static async Task<FarMember> Join(DistributedRuntime runtime)
            {
                var far = new FarMember { Runtime = runtime };
                var record = new Record
                {
                    NodeId = far.Id, Version = 1, Cluster = runtime.Node.Own.Cluster, Phase = Phase.Active,
                };
                record.Types["a"] = new HostedType { Policy = "by_key", Weight = 1 };
                record.Subscriptions["s"] = new SubscriptionEntry { Match = "work", AgentType = "a" };
                await far.Do(node =>
                {
                    node.Table.Merge(new ArraySegment<byte>(record.Encode()), node.Now);
                    node.Peers.Get(far.Id).LostAt = double.PositiveInfinity; // so that it stays a member
                });
                return far;
            }

            public Task ResetLink(int times = 1) => Do(node =>
            {
                for (int i = 0; i < times; i++)
                {
                    node.Peers.Reset(node.Peers.Get(Id));
                }
            });

            public Task PassTheLimit() => Do(node =>
            {
                node.OutOfReach.WaitSeconds = 0;
                node.Peers.Reset(node.Peers.Get(Id));
            });

            public Task Die() => Do(node => node.Table.Forget(Id));

            private Task Do(Action<Node> act) => Until(Runtime, node =>
            {
                act(node);
                return true;
            });
        }
    }
}
