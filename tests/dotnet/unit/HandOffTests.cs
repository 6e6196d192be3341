using System;
using System.Collections.Generic;
using System.Linq;
using System.Threading.Tasks;
using ZmqAgents.Wire;
using static ZmqAgents.Tests.Internals;

namespace ZmqAgents.Tests
{
    /// <summary>A sum that is handed off. A test decides what its load and its slow handler wait for.</summary>
    public class Sum : RoutedAgent
    {
        public Func<Sum, Task> OnLoad = agent => Task.FromResult(true);
        public Func<Task> OnSlow;
        public Action OnSave = () => { };
        private long _total;

        [RpcMethod]
        public Task<long> Add(long number) => Task.FromResult(_total += number);

        [RpcMethod]
        public async Task<long> AddOneSlowly(string text)
        {
            await OnSlow();
            return ++_total;
        }

        public Task<long> Ask(string key) => SendMessageAsync<long>(0L, new AgentId("a", key));

        public override Task<IDictionary<string, object>> SaveStateAsync()
        {
            OnSave();
            return Task.FromResult<IDictionary<string, object>>(new Dictionary<string, object> { ["total"] = _total });
        }

        public override async Task LoadStateAsync(IDictionary<string, object> state)
        {
            await OnLoad(this);
            _total = (long)state["total"];
        }
    }

    /// <summary>An agent whose state is a dictionary that the test has.</summary>
    public class Keeper : RoutedAgent
    {
        public IDictionary<string, object> Values = new Dictionary<string, object>();

        [RpcMethod]
        public Task<long> Count(long number) => Task.FromResult((long)Values.Count);

        public override Task<IDictionary<string, object>> SaveStateAsync() => Task.FromResult(Values);

        public override Task LoadStateAsync(IDictionary<string, object> state)
        {
            state.ToList().ForEach(Values.Add);
            return Task.FromResult(true);
        }
    }

    internal static class HandOffTests
    {
        public static async Task NumberThatADoubleWouldRoundComesBackAsADecimal()
        {
            using (var lab = new Lab())
            {
                var numbers = new object[] { 100m / 3, 0.3333333333333333m, ulong.MaxValue, 19.99m, 1.0 / 3, 5 };
                var saved = new Dictionary<string, object> { ["numbers"] = numbers };
                var loaded = new Dictionary<string, object>();
                var old = await lab.Host(() => new Keeper { Values = saved });
                var next = await lab.Host(() => new Keeper { Values = loaded });
                await Add(next, "x", 0);

                await old.StopAsync();
                await Add(next, "x", 0);

                var whole = new object[] { 100m / 3, 0.3333333333333333m, (decimal)ulong.MaxValue, 19.99, 1.0 / 3, 5L };
                var got = (List<object>)loaded["numbers"];
                Expect.Equal(true, whole.SequenceEqual(got), string.Join(" ", got));
            }
        }

        public static async Task MessagesWaitWhileTheStateIsLoaded()
        {
            using (var lab = new Lab())
            {
                var load = new Gate();
                var old = await lab.Host(() => new Sum());
                var next = await lab.Host(() => new Sum { OnLoad = agent => load.Pass() });
                await Add(next, "x", 5);

                var stop = old.StopAsync();
                await load.Reached;
                var call = Add(next, "x", 2);
                await Until(next, node => call.IsCompleted || node.Traffic.Calls.Count == 1);
                load.Open();

                Expect.Equal(7L, await call);
                await stop;
            }
        }

        public static async Task IdleAgentsMoveWhileABusyOneStillTakesCalls()
        {
            using (var lab = new Lab())
            {
                Gate handler = new Gate(), load = new Gate();
                var old = await lab.Host(() => new Sum { OnSlow = handler.Pass });
                await lab.Host(() => new Sum { OnLoad = agent => load.Pass() });
                var caller = await lab.Caller();
                await Add(caller, "idle", 5);
                var slow = caller.SendMessageAsync<long>("slowly", new AgentId("a", "busy"));
                await handler.Reached;

                var stop = old.StopAsync(Deadline);
                await load.Reached;
                load.Open();
                Expect.Equal(6L, await Add(caller, "idle", 1));
                Expect.Equal(10L, await Add(caller, "busy", 10));
                handler.Open();

                Expect.Equal(11L, await slow);
                await stop;
                Expect.Equal(11L, await Add(caller, "busy", 0));
            }
        }

        public static async Task LeavingHostClaimsItsBusyAgentWhenTheMembersChange()
        {
            using (var lab = new Lab())
            {
                var handler = new Gate();
                var old = await lab.Host(() => new Sum { OnSlow = handler.Pass });
                var next = await lab.Host(() => new Sum());
                var slow = next.SendMessageAsync<long>("slowly", new AgentId("a", "busy"));
                await handler.Reached;

                var stop = old.StopAsync(Deadline);
                await Until(next, node => node.Homes.Find("a/busy") == node.Id);
                await lab.Caller();
                await Until(next, node => node.Traffic.Claims.ClaimantOf("a/busy") == NodeOf(old).Id);
                handler.Open();

                await Task.WhenAll(slow, stop);
                Expect.Equal(1L, await Add(next, "busy", 0));
            }
        }

        public static async Task LeavingHostDoesNotClaimAnAgentFromItsAdopter()
        {
            using (var lab = new Lab())
            {
                var load = new Gate();
                var old = await lab.Host(() => new Sum());
                var next = await lab.Host(() => new Sum { OnLoad = agent => load.Pass() });
                await Add(next, "x", 5);
                var stop = old.StopAsync(Deadline);
                await load.Reached;

                var told = Private<Dictionary<string, NodeId>>(NodeOf(old).Traffic.Claims, "_told");
                bool hasClaimed = true;
                await Until(old, node =>
                {
                    told.Clear(); // as if the adopter had only just become the agent's home
                    node.Traffic.Claims.MembersChanged();
                    hasClaimed = told.ContainsKey("a/x");
                    return true;
                });
                load.Open();
                await stop;

                Expect.Equal(false, hasClaimed);
            }
        }

        public static async Task CallOutlastsALongMove()
        {
            using (var lab = new Lab())
            {
                var save = new Gate();
                var old = await lab.Host(() => new Sum { OnSave = () => Task.Run(() => save.Pass()).Wait() });
                var next = await lab.Host(() => new Sum());
                var caller = await lab.Caller();
                await Add(caller, "x", 5);
                var stop = old.StopAsync(Deadline);
                await save.Reached;
                await Until(caller, node => node.Homes.Find("a/x") == NodeOf(next).Id);

                var call = Add(caller, "x", 2);
                await Task.Delay(TimeSpan.FromSeconds(Members.Homes.WaitSeconds + 0.5));
                save.Open();

                Expect.Equal(7L, await call);
                await stop;
            }
        }

        public static async Task StatesKeepMovingAfterTheGracePeriod()
        {
            using (var lab = new Lab())
            {
                var old = await lab.Host(() => new Sum());
                var next = await lab.Host(() => new Sum { OnLoad = agent => Task.Delay(500) });
                await AddToAll(old, 1000, 1);

                await old.StopAsync(TimeSpan.Zero);

                Expect.Equal(1000L, await AddToAll(next, 1000, 0));
            }
        }

        public static async Task StopEndsAndNamesTheAgentIfNoStateMoves()
        {
            using (var lab = new Lab())
            {
                var old = await lab.Host(() => new Sum());
                var next = await lab.Host(() => new Sum());
                await Add(old, "x", 1);
                var thawed = Signal();
                await Freeze(next, thawed.Task);

                await old.StopAsync(TimeSpan.Zero);
                thawed.SetResult(true);

                Expect.Contains("what a/x knew ends with this process: the time for the shutdown was over", lab.Log);
            }
        }

        public static async Task HandlerThatOutlivesItsStateIsNotAcknowledged()
        {
            using (var lab = new Lab())
            {
                Gate handler = new Gate(), load = new Gate();
                var old = await lab.Host(() => new Sum { OnSlow = handler.Pass });
                var next = await lab.Host(() => new Sum { OnLoad = agent => load.Pass() });
                var slow = next.SendMessageAsync<long>("slowly", new AgentId("a", "x"));
                await handler.Reached;

                var stop = old.StopAsync(TimeSpan.Zero);
                await load.Reached;
                handler.Open();

                await Expect.ThrowsAsync<PeerLostException>(() => slow);
                load.Open();
                await stop;
            }
        }

        public static async Task LoadsMayCallTheirOwnAgentsAndEachOther()
        {
            using (var lab = new Lab())
            {
                var old = await lab.Host(() => new Sum());
                var next = await lab.Host(() => new Sum
                {
                    // Each calls itself, and a partner whose turn to move may not have come.
                    OnLoad = agent => Task.WhenAll(
                        agent.Ask(agent.Id.Key), agent.Ask($"{(int.Parse(agent.Id.Key) + 300) % 600}")),
                });
                await AddToAll(old, 600, 1);

                await old.StopAsync(Deadline);

                Expect.Equal(600L, await AddToAll(next, 600, 0));
                Expect.Equal("", lab.Log);
            }
        }

        public static async Task FailedLoadIsLoggedAndFailsTheNextCall()
        {
            using (var lab = new Lab())
            {
                var old = await lab.Host(() => new Sum());
                var next = await lab.Host(() => new Sum { OnLoad = agent => Task.FromResult((int)(object)5L) });
                await Add(old, "x", 5);

                await old.StopAsync();

                var error = await Expect.ThrowsAsync<SerializationException>(() => Add(next, "x", 1));
                Expect.Contains("a/x lost its state in a hand-off, because Sum.LoadStateAsync failed", error.Message);
                Expect.Contains("Convert.ToInt32", error.Message);
                Expect.Contains("InvalidCastException", lab.Log);
                Expect.Equal(2L, await Add(next, "x", 2));
            }
        }

        public static async Task StateIsFoundWhileTwoHostsLeave()
        {
            using (var lab = new Lab())
            {
                Gate first = new Gate(), second = new Gate();
                var oldest = await lab.Host(() => new Sum { OnSlow = first.Pass });
                var older = await lab.Host(() => new Sum { OnSlow = second.Pass });
                var next = await lab.Host(() => new Sum());
                var calls = new List<Task> { next.SendMessageAsync<long>("slowly", new AgentId("a", "x")) };
                await first.Reached;
                calls.Add(oldest.StopAsync(Deadline));
                await Until(next, node => node.Homes.Find("a/y") == NodeOf(older).Id);
                calls.Add(next.SendMessageAsync<long>("slowly", new AgentId("a", "y")));
                await second.Reached;
                calls.Add(older.StopAsync(Deadline));
                await Until(next, node => node.Homes.Find("a/y") == node.Id);

                calls.AddRange(new[] { Add(next, "x", 10), Add(next, "y", 20) });
                first.Open();
                second.Open();
                await Task.WhenAll(calls);

                Expect.Equal("11 21", $"{await Add(next, "x", 0)} {await Add(next, "y", 0)}");
            }
        }

        public static async Task HomeThatJoinsLateAsksTheOtherHostFirst()
        {
            using (var lab = new Lab())
            {
                var seed = await lab.Caller();
                var late = await lab.Make();
                await RoutedAgent.RegisterAsync(late, "a", () => new Sum());
                var host = await lab.Host(() => new Sum());
                await Add(seed, "x", 5);
                var thawed = Signal();
                await Freeze(host, thawed.Task);  // so that it can't claim the agent

                await late.StartAsync();
                var call = Add(late, "x", 2);
                await Until(late, node => call.IsCompleted || node.Traffic.Serving.Count == 1);
                thawed.SetResult(true);

                Expect.Equal(7L, await call);
            }
        }

        public static async Task StopWaitsForASuccessorThatIsJoining()
        {
            using (var lab = new Lab())
            {
                var old = await lab.Host(() => new Sum());
                await Add(old, "x", 5);
                var next = await lab.Make();
                await RoutedAgent.RegisterAsync(next, "a", () => new Sum());
                var start = next.StartAsync();
                await Until(old, node => node.Table.Find(NodeOf(next).Id) != null);

                await Task.WhenAll(old.StopAsync(), start);

                Expect.Equal(5L, await Add(next, "x", 0));
            }
        }

        public static async Task OnlyHostStillSavesItsAgents()
        {
            using (var lab = new Lab())
            {
                int saves = 0;
                var only = await lab.Host(() => new Sum { OnSave = () => saves++ });
                await Add(only, "x", 5);

                await only.StopAsync();

                Expect.Equal(1, saves);
                Expect.Equal("what a/x knew ends with this process: no other process hosts its type", lab.Log);
            }
        }

        private static Task<long> Add(DistributedRuntime caller, string key, long number) =>
            caller.SendMessageAsync<long>(number, new AgentId("a", key), Deadline);

        private static async Task<long> AddToAll(DistributedRuntime caller, int count, long number) =>
            (await Task.WhenAll(Enumerable.Range(0, count).Select(key => Add(caller, $"{key}", number)))).Sum();

        /// <summary>A point at which an agent waits for the test.</summary>
        private sealed class Gate
        {
            private readonly TaskCompletionSource<bool> _reached = Signal(), _opened = Signal();

            public Task Reached => Within(_reached.Task);

            public Task Pass()
            {
                _reached.TrySetResult(true);
                return Within(_opened.Task);
            }

            public void Open() => _opened.SetResult(true);
        }
    }
}
