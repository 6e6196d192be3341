// The test of docs/csharp-durable.md, with the agent that it tests and the little of xUnit that it uses.
using ZmqAgents;
using ZmqAgents.Testing;

namespace Guide;

public class CartTests
{
    [Fact]
    public async Task JobAddsAnItem()
    {
        var cluster = new TestCluster();
        var builder = Host.CreateEmptyApplicationBuilder(null);
        builder.Services.AddZmqAgents(settings => settings.TestCluster = cluster).AddAgent<Cart>("cart");
        using var app = builder.Build();
        await app.StartAsync();
        var runtime = app.Services.GetRequiredService<DistributedRuntime>();
        var ann = new AgentId("cart", "ann");

        await runtime.SubmitAsync(new AddItem("tea"), ann, "job-1");
        await cluster.WaitForIdleAsync();

        Assert.Equal("tea", cluster.GetState<CartState>(ann).Items.Single());
    }
}

public record AddItem(string Name);

public class CartState
{
    public List<string> Items { get; set; } = new();
}

public class Cart : DurableAgent<CartState>
{
    [RpcMethod]
    public Task<int> Add(AddItem message)
    {
        State.Items.Add(message.Name);
        return Task.FromResult(State.Items.Count);
    }
}

sealed class FactAttribute : Attribute;

static class Assert
{
    public static void Equal(string wanted, string got) => ArgumentOutOfRangeException.ThrowIfNotEqual(got, wanted);
}
