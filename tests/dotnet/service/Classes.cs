// Unions as whole messages, and a state with untyped members.
using System.Collections.Concurrent;
using System.Text.Json.Serialization;
using ZmqAgents;
using ZmqAgents.Testing;

namespace Classes;

[JsonDerivedType(typeof(Paid), "paid"), JsonDerivedType(typeof(Declined), "declined")]
[JsonDerivedType(typeof(Stolen), "stolen")]
abstract record Outcome;

record Paid(int Cents) : Outcome;

record Declined(string Reason) : Outcome;

record Stolen(string Reason) : Declined(Reason);

class Receipts
{
    public List<string> Lines { get; set; } = [];

    public Dictionary<string, List<object>> ByDay { get; set; } = [];

    [JsonExtensionData]
    public Dictionary<string, object>? Unknown { get; set; }
}

[TypeSubscription("outcomes")]
class Cashier : DurableAgent<Receipts>
{
    [RpcMethod]
    Task<Outcome> Echo(Outcome outcome) => Task.FromResult(outcome);

    [EventMethod]
    async Task On(Outcome outcome) => State.Lines.Add($"any: {outcome}");

    [EventMethod]
    async Task On(Declined declined) => State.Lines.Add($"declined: {declined}");
}

static class Scenario
{
    public static async Task<object> Run()
    {
        var cluster = new TestCluster();
        var warnings = new ConcurrentQueue<string>();
        var builder = Host.CreateEmptyApplicationBuilder(null);
        builder.Services.AddAgent<Cashier>("cashier").AddZmqAgents(settings =>
        {
            settings.TestCluster = cluster;
            settings.Log = warnings.Enqueue;
        });
        using var app = builder.Build();
        await app.StartAsync();
        var runtime = app.Services.GetRequiredService<DistributedRuntime>();

        List<string> responses = [];
        foreach (var outcome in new Outcome[] { new Paid(5), new Stolen("card") })
        {
            responses.Add($"{await runtime.SendMessageAsync<Outcome>(outcome, new AgentId("cashier"))}");
            await runtime.PublishMessageAsync(outcome, new TopicId("outcomes"));
        }
        await cluster.WaitForIdleAsync();
        var handled = cluster.GetState<Receipts>(new AgentId("cashier")).Lines;
        var declined = cluster.GetEvents<Declined>(new TopicId("outcomes")).Select(one => $"{one}");
        return new { responses, handled, declined, warnings };
    }
}
