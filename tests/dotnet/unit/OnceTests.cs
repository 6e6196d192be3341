using System.Threading.Tasks;

namespace ZmqAgents.Tests
{
    internal static class OnceTests
    {
        public static async Task CallWithAnIdToAPlainAgentIsWarnedOfOnce()
        {
            using (var lab = new Lab())
            {
                await lab.Host(() => new Counting());
                var caller = await lab.Caller();
                var word = new Word { Text = "tea" };
                await caller.SendMessageAsync<int>(word, new AgentId("a", "ann"));
                Expect.Equal("", lab.Log);

                await caller.SendOnceAsync<int>(word, new AgentId("a", "ann"), "order-1");
                await caller.SendOnceAsync<int>(word, new AgentId("a", "bob"), "order-2");
                Expect.Contains("SendOnceAsync can't keep agents of type 'a' from running a call twice", lab.Log);
                Expect.Equal(false, lab.Log.Contains("\n"), lab.Log);
            }
        }
    }
}
