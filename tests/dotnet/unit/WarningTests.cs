using System.Collections.Generic;
using System.Linq;
using System.Threading.Tasks;
using ZmqAgents.Messages;
using static ZmqAgents.Tests.Internals;

namespace ZmqAgents.Tests
{
    /// <summary>Mistakes that the library can't refuse, since working programs look the same.</summary>
    internal static class WarningTests
    {
        public static void GenericMessageIsWarnedOfOnce() =>
            Expect.Contains("is Deleted`1 on the wire", WarningsOf(new Deleted<int>(), new Deleted<int>()).Single());

        public static void NamesakesAreWarnedOf()
        {
            Expect.Contains("share the name Word", WarningsOf(new Tests.Word(), new Word()).Single());
            Expect.Contains("share the name Page", WarningsOf(new Page<int>(), new Page<string>()).Single());
        }

        public static void PlainValuesAndGivenNamesAreNoNamesakes() =>
            Expect.Equal(0, WarningsOf(1, 1L, new List<int>(), new List<string>(), new Page<int>(), null).Count);

        public static async Task RegistrationNamesGenericMessagesAndObjectsInTheState()
        {
            using (var lab = new Lab())
            {
                await RoutedAgent.RegisterAsync(await lab.Make(), "a", () => new Careless());
                Expect.Contains("is Deleted`1 on the wire", lab.Log);
                Expect.Contains("each object in History.ByDay is a dictionary", lab.Log);
                Expect.Equal(2, lab.Log.Split('\n').Length, lab.Log);
            }
        }

        public static async Task HandlerThatBlocksIsNamedAndOneThatAwaitsIsNot()
        {
            using (var lab = new Lab())
            {
                var released = Signal();
                var host = await Scripted.Host(lab, "a", async (text, token) =>
                    (text == "block" ? released.Task.Wait(Deadline) : await released.Task).ToString());
                var calls = Task.WhenAll(
                    host.SendMessageAsync("await", new AgentId("a", "ann")),
                    host.SendMessageAsync("block", new AgentId("a", "bob")));
                await Until(host, node => lab.Log != "");
                released.SetResult(true);
                await calls;
                Expect.Contains("a/bob has been blocked for over 5 s by Scripted.On(String)", lab.Log);
                Expect.Equal(false, lab.Log.Contains("a/ann"), lab.Log);
            }
        }

        private static List<string> WarningsOf(params object[] messages)
        {
            var warnings = new List<string>();
            var codec = new Codec(warnings.Add);
            foreach (object message in messages)
            {
                codec.EncodeForHandler(message);
            }
            return warnings;
        }

        public class Word
        {
        }

        public class Deleted<T>
        {
        }

        [WireName("Page")]
        public class Page<T>
        {
        }

        public class History
        {
            public Dictionary<string, List<object>> ByDay { get; set; }

            public History Earlier { get; set; }
        }

        private class Careless : DurableAgent<History>
        {
            [EventMethod]
            public Task On(Deleted<int> message) => Task.CompletedTask;
        }
    }
}
