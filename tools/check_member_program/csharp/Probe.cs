// The C# library as a member for tools/check-member.
using System.Collections.Generic;
using System.Threading;
using System.Threading.Tasks;
using ZmqAgents;

public class Probe : RoutedAgent
{
    private readonly List<string> _log = new List<string>();

    [RpcMethod]
    public async Task<string> OnCall(string message, MessageContext context)
    {
        string[] words = message.Split(' ');
        switch (words[0])
        {
            case "note":
                _log.Add(words[1]);
                break;
            case "log":
                return string.Join(" ", _log);
            case "wait":
                await Task.Delay(Timeout.Infinite, context.CancellationToken);
                break;
            case "ask":
                return await SendMessageAsync<string>(
                    message, new AgentId("tester", words[1]), cancellationToken: context.CancellationToken);
            case "tell":
                await PublishMessageAsync(message, new TopicId("told", "probe"));
                break;
        }
        return message;
    }

    [EventMethod]
    public Task OnEvent(string message, MessageContext context) => OnCall(message, context);

    private static async Task Main()
    {
        var runtime = await DistributedRuntime.CreateAsync(new RuntimeSettings());
        await RegisterAsync(runtime, "probe", () => new Probe());
        await runtime.StartAsync();
        await Task.Delay(Timeout.Infinite);
    }
}
