using System.Text;
using System.Text.Json.Nodes;
using Microsoft.Extensions.Options;
using ZmqAgents;

/// <summary>Starts further hosts, with a mistake in their services or with other settings.</summary>
static class Mistakes
{
    /// <summary>Returns the settings that it has started with.</summary>
    public static async Task<object> Start(string? mistake, JsonNode? section)
    {
        var builder = Host.CreateEmptyApplicationBuilder(null);
        var json = new JsonObject { ["ZmqAgents"] = section?.DeepClone() };
        builder.Configuration.AddJsonStream(new MemoryStream(Encoding.UTF8.GetBytes($"{json}")));
        var services = builder.Services.AddScoped<Db>().AddTransient<Repository>().AddScoped<Mailer>();
        services.AddZmqAgents(settings => settings.InstanceId = "from-code");
        _ = mistake switch
        {
            "scoped" => services.AddAgent<Takes<Db>>("a"),
            "scoped inside" => services.AddAgent<Takes<Repository>>("a"),
            "missing" => services.AddAgent<Takes<Tool>>("a"),
            "missing in a handler" => services.AddAgent<Handles<Tool>>("a"),
            "missing inside" => services.AddAgent<Handles<Mailer>>("a"),
            "circle" => services.AddScoped<Circle>().AddAgent<Handles<Circle>>("a"),
            "missing key" => services.AddAgent<Orders>("a"),
            "twice" => services.AddAgent<Handles<Db>>("a").AddAgent<Handles<Db>>("a"),
            "other service" => services.AddHostedService<Broken>(),
            _ => services.AddAgent<Handles<Repository>>("a").AddAgent<Takes<IOptions<HostOptions>>>("b"),
        };
        using var host = builder.Build();
        await host.StartAsync();
        var used = host.Services.GetRequiredService<IOptions<RuntimeSettings>>().Value;
        await host.StopAsync();
        return new[] { used.InstanceId, used.Cluster, used.Listen, $"{used.CallTimeout}" };
    }

    private sealed record Repository(Db Db);

    private sealed record Mailer(Tool Tool);

    private sealed record Circle(Circle Inner, Db Db);

    private sealed class Takes<T>(T service) : RoutedAgent($"{service}");

    private sealed class Handles<T> : RoutedAgent
    {
        [RpcMethod]
        public Task On(Text text, T service) => Task.CompletedTask;
    }

    private sealed class Broken : IHostedService
    {
        public Task StartAsync(CancellationToken token) => throw new IOException("the port is taken");

        public Task StopAsync(CancellationToken token) => Task.CompletedTask;
    }
}
