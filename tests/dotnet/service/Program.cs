// A host with ZmqAgents.Hosting. It reads commands and writes reports as JSON lines, like actor/Actor.cs.
using System.Diagnostics;
using System.Text.Json;
using System.Text.Json.Nodes;
using Microsoft.Extensions.Diagnostics.HealthChecks;
using ZmqAgents;

var given = JsonNode.Parse(args[0])!;
if (given["scenario"] is { } scenario)
{
    Reports.Write("outcomes", await ((string?)scenario switch
    {
        "classes" => Classes.Scenario.Run(),
        "guide" => new Guide.CartTests().JobAddsAnItem().ContinueWith(test => (object)$"{test.Exception}"),
        _ => new Twice.Scenario(hasSidecar: (string?)scenario == "sidecar").Run(),
    }));
    return;
}
using var listener = new ActivityListener
{
    ShouldListenTo = source => source.Name == "ZmqAgents" && given["traces"] is not null,
    Sample = (ref ActivityCreationOptions<ActivityContext> _) => ActivitySamplingResult.AllDataAndRecorded,
    ActivityStopped = span => Reports.Write("span", new
    {
        name = span.DisplayName, kind = $"{span.Kind}", status = $"{span.Status}", trace = $"{span.TraceId}",
        id = $"{span.SpanId}", parent = $"{span.ParentSpanId}",
    }),
};
ActivitySource.AddActivityListener(listener);

var builder = Host.CreateApplicationBuilder();
builder.Logging.ClearProviders().AddProvider(new ReportedLogs());
builder.Services.AddScoped<Db>().AddKeyedScoped("archive", (_, _) => new Db { Name = "archive" }).AddTransient<Tool>();
builder.Services.AddZmqAgents().AddAgent<Orders>("orders").AddAgent<Till>("till").AddAgent<Dtos>("dtos");
builder.Services.AddAgent<Counter>("counter").AddHostedService<Farewell>();
using var host = builder.Build();
var runtime = host.Services.GetRequiredService<DistributedRuntime>();
var health = host.Services.GetRequiredService<HealthCheckService>();
Reports.Write("health before", await Health());
await host.StartAsync();
Reports.Write("started", runtime.Endpoints.FirstOrDefault());

var streams = new Streams(runtime);
_ = Task.Run(async () =>
{
    while (Console.ReadLine() is { } line)
    {
        var command = JsonNode.Parse(line)!;
        Reports.Write((string)command["do"]!, await Run(command));
    }
    host.Services.GetRequiredService<IHostApplicationLifetime>().StopApplication();
});
await host.WaitForShutdownAsync();

async Task<object?> Run(JsonNode command)
{
    try
    {
        return (string)command["do"]! switch
        {
            "health" => await Health(),
            "start" => await Mistakes.Start((string?)command["mistake"], command["settings"]),
            "fetch" => await Dtos.Fetch(runtime, (string)command["name"]!),
            _ => await streams.Run(command),
        };
    }
    catch (Exception error)
    {
        return $"{error.GetType().Name}: {error.Message}";
    }
}

async Task<string> Health() => $"{(await health.CheckHealthAsync()).Entries["zmqagents"].Status}";

static class Reports
{
    public static void Write(string what, object? value) =>
        Console.WriteLine(JsonSerializer.Serialize(new { what, value }));
}

sealed class ReportedLogs(string category = "") : ILoggerProvider, ILogger
{
    public ILogger CreateLogger(string name) => new ReportedLogs(name);

    public bool IsEnabled(LogLevel level) => category == "ZmqAgents";

    public IDisposable? BeginScope<T>(T state) where T : notnull => null;

    public void Log<T>(LogLevel level, EventId id, T state, Exception? error, Func<T, Exception?, string> format)
    {
        if (IsEnabled(level))
        {
            Reports.Write("log", new[] { $"{level}", format(state, error), error?.Message });
        }
    }

    public void Dispose() { }
}

/// <summary>A service that still calls an agent while the host stops.</summary>
sealed class Farewell(DistributedRuntime runtime) : IHostedService
{
    public Task StartAsync(CancellationToken token) => Task.CompletedTask;

    public async Task StopAsync(CancellationToken token) =>
        Reports.Write("farewell", await runtime.SendMessageAsync<string>("archive", new AgentId("orders", "last")));
}
