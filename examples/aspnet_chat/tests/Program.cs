// Tests the agent "orders" in memory. To need no package, this is a program; the same lines work in xUnit or NUnit.
using ZmqAgents;
using ZmqAgents.Testing;

var builder = Host.CreateEmptyApplicationBuilder(null);
builder.Services.AddScoped<ShopDb>(); // or a fake
builder.Services.AddZmqAgents(settings => settings.TestCluster = new TestCluster()).AddAgent<Orders>("orders");
using var app = builder.Build();
await app.StartAsync();
var runtime = app.Services.GetRequiredService<DistributedRuntime>();

AgentUser.Current = new AgentUser("ann");
Check(await Find(17) is { Item: "green tea", Total: 12.50m }, "Ann finds her order");
Check(await Find(18) is null, "Ann doesn't find Bob's order");
Console.WriteLine("Passed");

Task<Order?> Find(int number) => runtime.SendMessageAsync<Order?>(new FindOrder(number), new AgentId("orders"));

static void Check(bool holds, string expectation)
{
    if (!holds)
    {
        throw new InvalidOperationException($"Expected: {expectation}");
    }
}
