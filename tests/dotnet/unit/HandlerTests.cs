using System;
using System.Collections.Generic;
using System.Threading;
using System.Threading.Tasks;
using static ZmqAgents.Tests.Internals;

namespace ZmqAgents.Tests
{
    public class Varied : RoutedAgent
    {
        public TaskCompletionSource<bool> Waits;

        [RpcMethod]
        public async Task FailWhenCancelled(int number, CancellationToken token)
        {
            var failed = Signal();
            token.Register(() =>
            {
                failed.SetResult(true);
                throw new InvalidOperationException("the callback is broken");
            });
            Waits.SetResult(true);
            await failed.Task;
        }

        [RpcMethod]
        public Task<Word> Shout(Word word) => Task.FromResult(new Word { Text = word.Text.ToUpperInvariant() });

        [RpcMethod]
        public Task<Fragile> Break(bool truth) => Task.FromResult(new Fragile());

        [RpcMethod]
        public Task Read(Everything message) => Task.FromResult(true);

#if NET
        [RpcMethod]
        public ValueTask<byte[]> Echo(byte[] data) => new ValueTask<byte[]>(data);
#endif
    }

    public class Unmarked : RoutedAgent
    {
        public Task<int> Count(Word word) => Task.FromResult(word.Text.Length);
    }

    [WireName("Everything")]
    public class Miscoloured
    {
        public string Colour { get; set; }
    }

    internal static class HandlerTests
    {
        private static readonly AgentId Agent = new AgentId("a");

        public static async Task FailingCancellationCallbackIsLogged()
        {
            foreach (bool isShutdown in new[] { false, true })
            {
                using (var lab = new Lab())
                {
                    var waits = Signal();
                    var host = await lab.Host(() => new Varied { Waits = waits });
                    var source = new CancellationTokenSource();
                    var call = host.SendMessageAsync(1, Agent, null, source.Token);
                    await Within(waits.Task);

                    await (isShutdown ? host.StopAsync(TimeSpan.Zero) : Task.Run(() => source.Cancel()));
                    await Within(Task.WhenAny(call));  // it ends, however that is

                    for (var end = DateTime.UtcNow + Deadline; lab.Log == "" && DateTime.UtcNow < end;)
                    {
                        await Task.Delay(5);
                    }
                    Expect.Contains("a cancellation callback failed: System.InvalidOperationException", lab.Log);
                }
            }
        }

        public static async Task SerializerCarriesRequestAndResponse()
        {
            using (var lab = new Lab())
            {
                await lab.Host(() => new Varied(), new WordSerializer());
                var caller = await lab.Caller(new WordSerializer());

                Expect.Equal("HI", (await caller.SendMessageAsync<Word>(new Word { Text = " hi " }, Agent)).Text);
            }
        }

        public static async Task CallerLearnsWhyAMessageFailedAtTheHost()
        {
            using (var lab = new Lab())
            {
                await lab.Host(() => new Varied());
                var caller = await lab.Caller();
                var huge = new Miscoloured { Colour = new string('x', 2 << 20) };

                var error =
                    await Expect.ThrowsAsync<SerializationException>(() => caller.SendMessageAsync(true, Agent));
                Expect.Contains("price can't be written: InvalidOperationException: not priced yet", error.Message);
                error = await Expect.ThrowsAsync<SerializationException>(() => caller.SendMessageAsync(huge, Agent));
                Expect.Contains("Everything.colour: expected one of Red, DarkGreen", error.Message);
            }
        }

        public static async Task ClassWithoutHandlersIsNamedAtItsRegistration()
        {
            using (var lab = new Lab())
            {
                var runtime = await lab.Make();
                await RoutedAgent.RegisterAsync(runtime, "calls", () => new Counting());
                await RoutedAgent.RegisterAsync(runtime, "events", () => new Stuck());
                await RoutedAgent.RegisterAsync(runtime, "neither", () => new Unmarked());
                Expect.Equal(false, lab.Log.Contains("\n"), lab.Log);
                Expect.Contains("Unmarked handles no messages: mark its handlers [RpcMethod]", lab.Log);
            }
        }

        public static void MalformedUserNamesNobody()
        {
            foreach (string entry in new[] { "", "null", "[]", "[\"\"]", "[7]", "[\"ann\", null]", "{}" })
            {
                var context = new Dictionary<string, string> { [AgentUser.ContextKey] = entry };
                Expect.Equal(null, AgentUser.In(context), entry);
            }
        }

#if NET
        public static async Task HandlerMayReturnAValueTaskOfBytes()
        {
            using (var lab = new Lab())
            {
                var host = await lab.Host(() => new Varied());
                byte[] echo = await host.SendMessageAsync<byte[]>(new byte[] { 1, 255 }, Agent);
                Expect.Equal("01-FF", BitConverter.ToString(echo));
            }
        }
#endif
    }
}
