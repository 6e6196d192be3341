using System.Collections.Generic;
using System.Threading;
using System.Threading.Tasks;

namespace ZmqAgents.Tests
{
    internal delegate Task<string> Script(string text, CancellationToken token);

    /// <summary>An agent whose handler the test supplies.</summary>
    [TypeSubscription("work")]
    internal sealed class Scripted : RoutedAgent
    {
        public Script Script;

        [RpcMethod, EventMethod]
        public Task<string> On(string text, CancellationToken token) => Script(text, token);

        /// <summary>Takes the requests for a sidecar.</summary>
        [RpcMethod]
        public Task<string> Serve(Dictionary<string, object> request, CancellationToken token) =>
            Script((string)request["action"], token);

        public static async Task<DistributedRuntime> Host(Lab lab, string type, Script script, string policy = "by_key")
        {
            var runtime = await lab.Make();
            await RegisterAsync(runtime, type, () => new Scripted { Script = script }, policy);
            return await lab.Start(runtime);
        }
    }

    /// <summary>As <see cref="Scripted"/>, and it stores the texts that it has handled.</summary>
    internal sealed class Diary : DurableAgent<Diary.Pages>
    {
        public Script Script;

        [RpcMethod]
        public Task<string> On(string text, CancellationToken token)
        {
            State.Texts.Add(text);
            return Script(text, token);
        }

        public sealed class Pages
        {
            public List<string> Texts { get; set; } = new List<string>();
        }
    }
}
