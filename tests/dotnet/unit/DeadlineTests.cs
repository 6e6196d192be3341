using System;
using System.Collections.Concurrent;
using System.Threading;
using System.Threading.Tasks;
using ZmqAgents.Hosting;
using ZmqAgents.Nodes;
using ZmqAgents.Wire;
using static ZmqAgents.Tests.Internals;

namespace ZmqAgents.Tests
{
    /// <summary>Where deadlines and cancellations reach, and where they end.</summary>
    internal static class DeadlineTests
    {
        private static readonly AgentId Agent = new AgentId("a");
        private static readonly TimeSpan Second = TimeSpan.FromSeconds(1);
        private static readonly Script Echo = (text, token) => Task.FromResult(text);

        private static readonly Script Hang = async (text, token) =>
        {
            await Task.Delay(Timeout.Infinite, token);
            return text;
        };

        public static async Task TaskThatOutlivesItsHandlerHasNoDeadline()
        {
            using (var lab = new Lab())
            {
                var caller = await Scripted.Host(lab, "echo", Echo);
                var later = new TaskCompletionSource<Task<string>>();
                await RoutedAgent.RegisterAsync(caller, "a", () => new Scripted
                {
                    Script = (text, token) =>
                    {
                        later.SetResult(Task.Run(async () =>
                        {
                            await Task.Delay(Second);
                            await Until(caller, node => node.Traffic.Serving.Count == 0);
                            return await caller.SendMessageAsync<string>("late", new AgentId("echo"));
                        }));
                        return Task.FromResult(text);
                    },
                });
                await CallUntil(caller, later.Task);
                Expect.Equal("late", await later.Task.Unwrap());
            }
        }

        public static async Task TaskThatOutlivesItsHandlerHasOnlyTheUserThatItSets()
        {
            using (var lab = new Lab())
            {
                var answered = new TaskCompletionSource<bool>();
                Task<string> inherited = null, kept = null;
                var caller = await Scripted.Host(lab, "who", (text, token) => Task.FromResult($"{AgentUser.Current}"));
                Func<Task<string>> askLater = async () =>
                {
                    await answered.Task;
                    return await caller.SendMessageAsync<string>("", new AgentId("who"));
                };
                await Scripted.Host(lab, "a", (text, token) =>
                {
                    var user = AgentUser.Current;
                    inherited = Task.Run(askLater);
                    kept = Task.Run(() =>
                    {
                        AgentUser.Current = user;
                        return askLater();
                    });
                    return caller.SendMessageAsync<string>("", new AgentId("who"));
                });

                AgentUser.Current = new AgentUser("ann");
                Expect.Equal("ann", await caller.SendMessageAsync<string>("start", Agent));
                answered.SetResult(true);

                Expect.Equal("", await inherited);
                Expect.Equal("ann", await kept);
            }
        }

        public static async Task InfiniteTimeSpanIsNoTimeout()
        {
            using (var lab = new Lab())
            {
                var host = await Scripted.Host(lab, "a", (text, token) => Task.Delay(50).ContinueWith(_ => text));
                Expect.Equal("hi", await host.SendMessageAsync<string>("hi", Agent, Timeout.InfiniteTimeSpan));
            }
        }

        public static async Task WaitForAJobEndsAtItsHandlersDeadline()
        {
            using (var lab = new Lab())
            {
                var host = await Scripted.Host(lab, "zmqagents.sidecar", Hang);
                HandlerScope.Current = new HandlerScope(null, 0, host.Node.Time + 0.1);
                await Expect.ThrowsAsync<CallTimeoutException>(() => Within(host.JobResultAsync<string>(Agent, "job")));
            }
        }

        public static async Task TimeoutOfTheSidecarIsTheJobsFailureOnlyBeforeThePollsEnd()
        {
            using (var lab = new Lab())
            {
                int polls = 0;
                var host = await Scripted.Host(lab, "zmqagents.sidecar", async (text, token) =>
                {
                    int poll = ++polls;
                    await Task.Delay(poll == 1 ? 7200 : 0);
                    throw new zmqagents.errors.CallTimeoutError($"poll {poll}");
                });
                var error = await Expect.ThrowsAsync<RemoteException>(() => host.JobResultAsync<string>(Agent, "job"));
                Expect.Equal("poll 2", error.RemoteMessage);
            }
        }

        public static async Task CallThatIsReadWithItsCancellationDoesNotStart()
        {
            using (var lab = new Lab())
            {
                var started = new ConcurrentQueue<string>();
                await Scripted.Host(lab, "a", (text, token) =>
                {
                    started.Enqueue(text);
                    return Task.FromResult(text);
                });
                var caller = await lab.Caller();
                await caller.SendMessageAsync("first", Agent);
                var payload = caller.Codec.Encode("cancelled");
                caller.Node.Post(() => // in one turn of the node, so that they travel in one batch
                {
                    var calls = new Call[20];
                    for (int i = 0; i < calls.Length; i++)
                    {
                        calls[i] = CallOf("a/default", payload.TypeName, payload.ContentType, payload.Data);
                        caller.Node.Traffic.Calls.Begin(calls[i]);
                    }
                    Array.ForEach(calls, caller.Node.Traffic.Calls.Cancel);
                });
                await caller.SendMessageAsync("last", Agent);
                Expect.Equal("first last", string.Join(" ", started));
            }
        }

        public static async Task HandlerOfALostSidecarIsCancelledAndEndsBeforeTheNext()
        {
            using (var lab = new Lab())
            {
                var steps = new ConcurrentQueue<string>();
                var cancelled = Signal();
                var mayEnd = Signal();
                Script script = async (text, token) =>
                {
                    steps.Enqueue("+" + text);
                    token.Register(() => cancelled.TrySetResult(true));
                    await mayEnd.Task;
                    steps.Enqueue("-" + text);
                    return text;
                };
                var host = await lab.Host(() => new Diary { Script = script });
                Invoke(host, "orphan");
                var impatient = Invoke(host, "impatient");
                await Within(cancelled.Task);
                host.Node.Post(() => host.Node.Traffic.Calls.Cancel(impatient));
                var next = Invoke(host, "next");
                await Until(host, node => node.Traffic.Serving.Count == 2);

                mayEnd.SetResult(true);
                await Within(next.Answer.Task);
                Expect.Equal("+orphan -orphan +next -next", string.Join(" ", steps));
            }
        }

        /// <summary>Repeats a call with a short timeout, which a busy machine may miss.</summary>
        private static async Task CallUntil(DistributedRuntime caller, Task handled)
        {
            for (int i = 0; i < Deadline.TotalSeconds && !handled.IsCompleted; i++)
            {
                await Task.WhenAny(caller.SendMessageAsync("start", Agent, Second));
            }
            await Within(handled);
        }

        /// <summary>Sends an invocation, as a sidecar does.</summary>
        private static Call Invoke(DistributedRuntime host, string text)
        {
            var message = host.Codec.Encode(text);
            var to = new MsgpackWriter();
            to.Array(5);
            to.Binary(new byte[0]);
            to.Nil();
            to.Text(message.TypeName);
            to.Text(message.ContentType);
            to.Binary(message.Data);
            var data = new ArraySegment<byte>(to.ToArray());
            var call = CallOf("a.handlers/default", Invocation.Name, Invocation.ContentType, data);
            host.Node.Post(() => host.Node.Traffic.Calls.Begin(call));
            return call;
        }

        private static Call CallOf(string agent, string name, string contentType, ArraySegment<byte> data) => new Call
        {
            Agent = agent,
            Frame = new Request { Agent = agent, TypeName = name, ContentType = contentType, Payload = data },
        };
    }
}

namespace zmqagents.errors
{
    /// <summary>Has the name of the sidecar's exception on the wire.</summary>
    internal sealed class CallTimeoutError : Exception
    {
        public CallTimeoutError(string text)
            : base(text)
        {
        }
    }
}
