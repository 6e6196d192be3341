// The warehouse and the thermometer of examples/serialization, in C#. Either works with its Python counterpart.
// Reading and Summary are generated from the same weather.proto.
using Examples.Weather;
using ZmqAgents;
using ZmqAgents.Serialization;

var runtime = await DistributedRuntime.CreateAsync(new RuntimeSettings { Serializers = { new ProtobufSerializer() } });
await runtime.StartAsync();
if (args is ["thermometer"])
{
    var reading = new Reading { Place = "cellar", Celsius = { 11, 9, 12 } };
    var summary = await runtime.SendMessageAsync<Summary>(reading, new AgentId("warehouse"));
    Console.WriteLine($"thermometer: {summary.Place} from {summary.Lowest} to {summary.Highest} degrees");
    await runtime.StopAsync();
    return;
}
await RoutedAgent.RegisterAsync(runtime, "warehouse", () => new Warehouse());
Console.WriteLine("warehouse: started");
await runtime.WaitForShutdownAsync();

class Warehouse : RoutedAgent
{
    [RpcMethod]
    public Task<Summary> Summarize(Reading reading)
    {
        Console.WriteLine($"warehouse: {reading.Celsius.Count} readings of {reading.Place}");
        return Task.FromResult(
            new Summary { Place = reading.Place, Lowest = reading.Celsius.Min(), Highest = reading.Celsius.Max() });
    }
}
