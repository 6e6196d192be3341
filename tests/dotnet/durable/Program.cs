using System.Diagnostics;
using System.Text.Json;
using Microsoft.Extensions.DependencyInjection;
using Microsoft.Extensions.Diagnostics.HealthChecks;
using Microsoft.Extensions.Hosting;
using Microsoft.Extensions.Logging;
using ZmqAgents.Serialization;

namespace ZmqAgents.Tests;

/// <summary>
/// A host of ledgers, or a caller. Its argument is an object of settings. It reads commands from standard input, and
/// reports in JSON lines.
/// </summary>
internal static class Program
{
    public static void Say(string what, object value) =>
        Console.WriteLine(JsonSerializer.Serialize(new { what, value }));

    public static AgentId IdOf(string text) => new(text.Split('/')[0], text.Split('/')[1]);

    private static async Task Main(string[] arguments)
    {
        var given = Parse(arguments[0]);
        Acts.Stalls = given("stalls") != null;
        if (given("library") == "plain")
        {
            var settings = new RuntimeSettings();
            Configure(settings, given);
            settings.Serializers.Add(new ProtobufSerializer());
            var runtime = await DistributedRuntime.CreateAsync(settings);
            if (given("agent") == "durable")
            {
                await RoutedAgent.RegisterAsync(runtime, "ledger", () => new DurableLedger());
            }
            await runtime.StartAsync();
            Obey(runtime, null);
            await runtime.WaitForShutdownAsync();
            return;
        }
        var builder = Host.CreateEmptyApplicationBuilder(null);
        builder.Logging.SetMinimumLevel(LogLevel.Warning)
            .AddConsole(console => console.LogToStandardErrorThreshold = LogLevel.Trace);
        builder.Services.AddZmqAgents(settings => Configure(settings, given));
        _ = given("agent") switch
        {
            "durable" => builder.Services.AddAgent<DurableLedger>("ledger"),
            "routed" => builder.Services.AddAgent<RoutedLedger>("ledger"),
            _ => builder.Services,
        };
        using var host = builder.Build();
        await host.StartAsync();
        Obey(host.Services.GetService<DistributedRuntime>(), host.Services.GetService<HealthCheckService>());
        await host.WaitForShutdownAsync();
    }

    private static Func<string, string> Parse(string json)
    {
        var members = JsonSerializer.Deserialize<Dictionary<string, JsonElement>>(json);
        return name => members.TryGetValue(name, out var value) ? value.ToString() : null;
    }

    private static void Configure(RuntimeSettings settings, Func<string, string> given)
    {
        settings.Cluster = given("cluster");
        settings.InstanceId = given("instance_id");
        settings.Seeds = given("seeds");
        settings.BrokerUrl = given("broker_url");
        settings.ClusterKey = given("cluster_key");
        settings.Discovery = given("discovery");
        settings.Listen = given("listen");
        settings.Serializers.Add(new NoteSerializer());
    }

    private static void Obey(DistributedRuntime runtime, HealthCheckService health)
    {
        Say("started", runtime.Endpoints.FirstOrDefault());
        new Thread(() =>
        {
            while (Console.ReadLine() is { } line)
            {
                var given = Parse(line);
                Task.Run(async () => Say(given("do"), await Outcome(Perform(runtime, health, given))));
            }
            Process.GetCurrentProcess().Kill(); // the test has ended
        }) { IsBackground = true }.Start();
    }

    private static async Task<object> Outcome(Task<object> work)
    {
        try
        {
            return await work;
        }
        catch (Exception error)
        {
            return $"{error.GetType().Name}: {(error as RemoteException)?.TypeName} {error.Message}";
        }
    }

    private static async Task<object> Perform(
        DistributedRuntime runtime, HealthCheckService health, Func<string, string> given)
    {
        var agent = IdOf(given("agent") ?? "ledger/ann");
        var act = new Act(given("verb") ?? "add", given("text") ?? "");
        var period = TimeSpan.FromMilliseconds(100);
        switch (given("do"))
        {
            case "send":
                return await runtime.SendMessageAsync<string>(act, agent);
            case "send once":
                return await runtime.SendOnceAsync<string>(act, agent, given("id"));
            case "submit":
                await runtime.SubmitAsync(act, agent, given("id"), int.Parse(given("attempts") ?? "1"));
                return null;
            case "result":
                return await runtime.JobResultAsync<string>(agent, given("id"));
            case "remind":
                await runtime.RemindAsync(agent, act, given("id"), period, period);
                return null;
            case "cancel":
                return await runtime.CancelReminderAsync(agent, given("id"));
            case "health":
                var report = (await health.CheckHealthAsync()).Entries["zmqagents"];
                return $"{report.Status}: {report.Description}";
            case "register":
                await (Task)typeof(Program).GetMethod(nameof(Register))
                    .MakeGenericMethod(Type.GetType("ZmqAgents.Tests." + given("state")))
                    .Invoke(null, [runtime, given("type")]);
                return null;
            default:
                throw new ArgumentException(given("do"));
        }
    }

    public static async Task Register<TState>(DistributedRuntime runtime, string type)
        where TState : class, IChanging, new() =>
        await RoutedAgent.RegisterAsync(runtime, type, () => new Changer<TState>());
}
