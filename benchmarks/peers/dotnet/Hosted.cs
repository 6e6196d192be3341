// Answers calls in a generic host, until its input ends. The arguments are the cluster, and the number of items in the
// state of its DurableAgent.
using Microsoft.Extensions.DependencyInjection;
using Microsoft.Extensions.Hosting;
using Microsoft.Extensions.Logging;
using ZmqAgents;
using ZmqAgents.Bench;

var builder = Host.CreateEmptyApplicationBuilder(null);
builder.Logging.AddConsole(console => console.LogToStandardErrorThreshold = LogLevel.Trace);
builder.Services.AddZmqAgents(settings => settings.Cluster = args[0]).AddScoped<Replies>();
builder.Services.AddSingleton(new Filling(int.Parse(args[1]))).AddAgent<Counting>("kept");
using var host = builder.Build();
await host.StartAsync();
Console.WriteLine("started");
await Task.Run(Console.In.ReadToEnd);
await host.StopAsync();

/// <summary>A scoped service, so that each call pays for its scope.</summary>
internal sealed class Replies
{
    public Answer To(Ask message) => new() { Text = message.Text };
}

internal sealed record Filling(int Items);

/// <summary>100 bytes of JSON.</summary>
internal sealed record Item(int Number, string Text);

internal sealed class Counts
{
    public long Count { get; set; }

    public List<Item> Items { get; set; } = [];
}

/// <summary>Echoes, and counts: each call changes its state.</summary>
internal sealed class Counting(Filling filling) : DurableAgent<Counts>
{
    [RpcMethod]
    public Task<Answer> OnAsk(Ask message, Replies replies)
    {
        State.Count++;
        while (State.Items.Count < filling.Items)
        {
            State.Items.Add(new Item(1000 + State.Items.Count, new string('x', 74)));
        }
        return Task.FromResult(replies.To(message));
    }
}
