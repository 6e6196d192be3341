// A new project that has installed the package. Its messages use current C# features.
using ZmqAgents;

var runtime = await DistributedRuntime.CreateAsync();
await Shop.RegisterAsync(runtime, "shop", () => new Shop());
await runtime.StartAsync();
await runtime.WaitForShutdownAsync();

public readonly record struct Line(string Name, int Count = 1);

public record Request(float[] DataPoints);

public record Order(float[] DataPoints, IReadOnlyList<Line> Lines, [property: WireName("kind")] string Class = "plain")
    : Request(DataPoints)
{
    public required IReadOnlyDictionary<string, int> Prices { get; init; }

    public int Total { get; init; }
}

public class Shop : RoutedAgent
{
    [RpcMethod]
    public Task<Order> On(Order order) =>
        Task.FromResult(order with { Total = order.Lines.Sum(line => line.Count * order.Prices[line.Name]) });
}
