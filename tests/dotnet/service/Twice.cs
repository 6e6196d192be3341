// One program, whose outcomes must be the same in a TestCluster and beside a sidecar.
using System.Collections.Concurrent;
using Microsoft.Extensions.Diagnostics.HealthChecks;
using ZmqAgents;
using ZmqAgents.Testing;

namespace Twice;

sealed class Scenario(bool hasSidecar)
{
    private static readonly AgentId Ann = new("cart", "ann"), Bob = new("cart", "bob"), Log = new("log", "ann");
    private static readonly TimeSpan Moment = TimeSpan.FromSeconds(0.3), Day = TimeSpan.FromDays(1);

    private readonly TestCluster? _cluster = hasSidecar ? null : new();
    private readonly Dictionary<string, object?> _outcomes = [];
    private readonly World _world = new();
    private DistributedRuntime _runtime = null!;

    public async Task<object> Run()
    {
        using (var app = await Start())
        {
            var health = await app.Services.GetRequiredService<HealthCheckService>().CheckHealthAsync();
            _outcomes["health"] = $"{health.Status}";
            await Calls();
            await Repetitions();
            await Jobs();
            await Reminders();
            await Events();
            await app.StopAsync();
        }
        using (await Start())
        {
            await Note("once after a restart", _runtime.SendOnceAsync<string>(new Do("milk"), Ann, "id-milk"));
            await Note("job after a restart", _runtime.JobResultAsync<string>(Ann, "j1"));
            await Note("reminder after a restart", _runtime.CancelReminderAsync(Ann, "lasting"));
            _outcomes["state"] = _cluster?.GetState<Basket>(Ann) ?? await _runtime.SendMessageAsync<Basket>(0, Ann);
        }
        return _outcomes;
    }

    private async Task Calls()
    {
        string[] verbs =
        [
            "tea", "throw", "argument", "missing", "timeout", "denied", "cancelled", "stack", "self", "through",
            "nested", "fan", "who", "whom", "flaky", "poison", "view",
        ];
        foreach (string verb in verbs)
        {
            await Note(verb, Call(verb));
        }
        await Note("unknown class", _runtime.SendMessageAsync(new Added("x"), Ann));
        await Note("wrong response", _runtime.SendMessageAsync<Added>(new Do("view"), Ann));
        await Note("deadline", _runtime.SendMessageAsync(new Do("slow"), Ann, Moment));
        await Note("deadline ignored", _runtime.SendMessageAsync(new Do("deaf"), Ann, Moment));
        await Note("beside a deaf handler", Call("view"));
        _world.Woken.SetResult();
        using var impatient = new CancellationTokenSource(Moment);
        await Note("cancel", _runtime.SendMessageAsync(new Do("slow"), Ann, null, impatient.Token));
        await Note("order", Task.WhenAll("abcdefgh".Select(one => Call($"{one}", new("cart", "order")))));
        var crossed = await Task.WhenAll(Outcome(Call("cross")), Outcome(Call("cross", Bob)));
        _outcomes["crossed"] = crossed.Count(one => $"{one}".Contains("DeadlockError"));
    }

    private async Task Repetitions()
    {
        foreach (string verb in new[] { "milk", "rice", "count", "late at first", "nobody at first" })
        {
            await Note($"once {verb}", _runtime.SendOnceAsync<string>(new Do(verb), Ann, $"id-{verb}"));
            await Note($"once {verb} again", _runtime.SendOnceAsync<string>(new Do(verb), Ann, $"id-{verb}"));
        }
        await Note("once conflict", _runtime.SendOnceAsync<string>(new Do("ham"), Ann, "id-milk"));
    }

    private async Task Jobs()
    {
        await Note("job", Job("jam", "j1"));
        await Note("job's message id", Job("id", "j0"));
        await Note("job again", Job("jam", "j1"));
        await Note("job conflict", Job("ham", "j1"));
        await Note("job fails", Job("throw", "j2"));
        await Note("job attempts", Job("count", "j3", attempts: 3));
        await Note("job unstorable", Job("stack", "j4"));
        await Note("job late", Job("late", "j5"));
        await Note("job without attempts", Job("view", "j6", attempts: 0));
        await Note("job without an id", Job("view", ""));
        await Note("job unknown", _runtime.JobResultAsync<string>(Ann, "none"));
        await Note("submit", Call("submit"));
        await Note("job of a handler", _runtime.JobResultAsync<string>(Ann, "own"));
        await Note("await its own job", _runtime.SendMessageAsync<string>(new Do("await"), Bob, 100 * Moment));
        await Note("awaited job", _runtime.JobResultAsync<string>(Bob, "awaited"));
        AgentUser.Current = new("ann", "staff");
        await Note("user", Task.WhenAll(Call("who"), Call("whom"), Job("who", "j7")));
    }

    private async Task Reminders()
    {
        await Note("remind", Remind("weekly", Day, 7 * Day));
        await Note("remind without a period", Remind("never", Day, TimeSpan.Zero));
        await Note("remind without a name", Remind("", Day));
        await Note("remind in the past", Remind("past", -Day));
        await Note("cancel reminder", _runtime.CancelReminderAsync(Ann, "weekly"));
        await Note("cancel it again", _runtime.CancelReminderAsync(Ann, "weekly"));
        await Remind("lasting", Day);
        AgentUser.Current = new("ann", "staff");
        await _runtime.RemindAsync(Ann, new Do("ring"), "soon", Moment);
        await (_cluster?.FireReminderAsync(Ann, "soon") ?? Task.CompletedTask);
        await Note("reminder", _world.Rung.Task);
    }

    private async Task Events()
    {
        await _runtime.PublishMessageAsync(new Added("poison from outside"), new TopicId("added", "ann"));
        await (_cluster?.WaitForIdleAsync() ?? Until(HaveEventsEnded));
        _outcomes["ledger"] = (await Call("view", Log)).Split(',').Order();
        _outcomes["attempts"] = new Dictionary<string, int>(_world.Counts);
        var published = _cluster?.GetEvents<Added>(new("added", "ann")) ?? _world.Seen.ToList();
        _outcomes["events"] = published.Select(one => one.Name).Order();
    }

    private async Task<bool> HaveEventsEnded()
    {
        int items = (await Call("view")).Split(',').Length;
        int entries = (await Call("view", Log)).Split(',').Length;
        return entries >= items - 1 // all but the poison
            && _world.Seen.Count > items
            && _world.Counts["poison"] >= 5
            && _world.Counts.ContainsKey("poison from outside");
    }

    private async Task<IHost> Start()
    {
        var builder = Host.CreateApplicationBuilder();
        builder.Logging.ClearProviders();
        builder.Services.AddZmqAgents(settings => settings.TestCluster = _cluster).AddSingleton(_world);
        builder.Services.AddAgent<Cart>("cart").AddAgent<Ledger>("log").AddAgent<Plain>("plain");
        var app = builder.Build();
        await app.StartAsync();
        _runtime = app.Services.GetRequiredService<DistributedRuntime>();
        await Until(async () => await Outcome(Task.WhenAll(Call("view"), Call("view", Log))) is string[]);
        return app;
    }

    private Task<string> Call(string verb, AgentId? agent = null) =>
        _runtime.SendMessageAsync<string>(new Do(verb), agent ?? Ann);

    private async Task<string> Job(string verb, string id, int attempts = 1)
    {
        await _runtime.SubmitAsync(new Do(verb), Ann, id, attempts);
        return await _runtime.JobResultAsync<string>(Ann, id);
    }

    private async Task<string> Remind(string name, TimeSpan due, TimeSpan? every = null)
    {
        await _runtime.RemindAsync(Ann, new Do("view"), name, due, every);
        return "set";
    }

    private async Task Note<T>(string name, Task<T> work)
    {
        Console.Error.WriteLine(name); // shows where a run has stalled
        _outcomes.Add(name, await Outcome(work));
    }

    private static async Task Until(Func<Task<bool>> holds)
    {
        while (!await holds())
        {
            await Task.Delay(200);
        }
    }

    /// <summary>The application's texts are compared, and the library's are not.</summary>
    private static async Task<object?> Outcome<T>(Task<T> work)
    {
        try
        {
            return await work;
        }
        catch (RemoteException error) when (error.Message.Contains("DeadlockError"))
        {
            return $"{error.TypeName} of a DeadlockError";
        }
        catch (RemoteException error)
        {
            string text = error.RemoteMessage.Trim('\''); // a sidecar quotes the text of a KeyError
            return text.Contains("mine") ? $"{error.TypeName}: {text}" : error.TypeName;
        }
        catch (Exception error)
        {
            return error.GetType().Name;
        }
    }
}

record Do(string Verb);

record Added(string Name);

class Basket
{
    public List<string> Items { get; set; } = [];

    public decimal Total { get; set; }

    public Stack<int>? Undo { get; set; }
}

/// <summary>The effects of handlers, which no rollback undoes.</summary>
class World
{
    public readonly ConcurrentDictionary<string, int> Counts = [];
    public readonly ConcurrentQueue<Added> Seen = [];
    public readonly TaskCompletionSource Woken = new(), Crossed = new();
    public readonly TaskCompletionSource<string> Rung = new(TaskCreationOptions.RunContinuationsAsynchronously);

    public int Count(string name) => Counts.AddOrUpdate(name, 1, (_, count) => count + 1);
}

class Cart(World world) : DurableAgent<Basket>
{
    private AgentId Other => new("cart", Id.Key == "ann" ? "bob" : "ann");

    [RpcMethod]
    Task<Basket> Read(int message) => Task.FromResult(State);

    [RpcMethod]
    async Task<string> On(Do message, MessageContext context)
    {
        switch (message.Verb)
        {
            case "view":
                return string.Join(",", State.Items);
            case "who":
                return $"{context.Sender} {AgentUser.Current}";
            case "id":
                return context.MessageId;
            case "whom":
                return await Ask(Other, "who");
            case "ring":
                world.Rung.SetResult($"{context.Sender} {context.Topic} {AgentUser.Current}");
                return "";
            case "await":
                await Runtime.SubmitAsync(new Do("view"), Id, "awaited");
                return await Runtime.JobResultAsync<string>(Id, "awaited");
            case "cross":
                if (world.Count("cross") == 2)
                {
                    world.Crossed.SetResult();
                }
                await world.Crossed.Task;
                return await Ask(Other, "view");
        }
        State.Items.Add(message.Verb);
        State.Total += 0.10m;
        if (Id.Key == "ann")
        {
            await PublishMessageAsync(new Added(message.Verb), new TopicId("added", Id.Key));
        }
        await Finish(message.Verb, context.CancellationToken);
        return string.Join(",", State.Items);
    }

    private Task Finish(string verb, CancellationToken token) => verb switch
    {
        "throw" => throw new InvalidOperationException("mine"),
        "argument" => throw new ArgumentException("mine"),
        "missing" => throw new KeyNotFoundException("mine"),
        "timeout" => throw new TimeoutException("mine"),
        "denied" => throw new UnauthorizedAccessException("mine"),
        "cancelled" => throw new OperationCanceledException("mine"),
        "count" => throw new InvalidOperationException($"mine {world.Count("count")}"),
        "stack" => Task.FromResult(State.Undo = new([1, 2])),
        "self" => Ask(Id, "view"),
        "through" or "fan" => Ask(new("plain"), verb),
        "nested" => Ask(Other, "throw"),
        "late" => SendMessageAsync<string>(new Do("slow"), Other, TimeSpan.FromSeconds(0.2)),
        "late at first" when world.Count("late") == 1 => Finish("late", token),
        "nobody at first" when world.Count("nobody") == 1 => Ask(new("nobody"), "view"),
        "slow" => Task.Delay(Timeout.Infinite, token),
        "deaf" => world.Woken.Task,
        "submit" => Runtime.SubmitAsync(new Do("egg"), Id, "own"),
        _ => Task.Delay(5),
    };

    private Task<string> Ask(AgentId agent, string verb) => SendMessageAsync<string>(new Do(verb), agent);
}

[TypeSubscription("added")]
class Ledger : DurableAgent<Basket>
{
    [RpcMethod]
    Task<string> On(Do message) => Task.FromResult(string.Join(",", State.Items));

    [EventMethod]
    Task On(Added added, MessageContext context, World world)
    {
        State.Items.Add($"{added.Name} {context.Sender} {context.Topic}");
        int attempt = world.Count(added.Name);
        bool fails = added.Name.StartsWith("poison") || (added.Name == "flaky" && attempt < 3);
        return fails ? throw new InvalidOperationException("mine") : Task.CompletedTask;
    }
}

[TypeSubscription("added")]
class Plain(World world) : RoutedAgent
{
    [RpcMethod]
    Task On(Do message, MessageContext context) => message.Verb == "through"
        ? SendMessageAsync<string>(new Do("view"), context.Sender)
        : Task.WhenAll("abc".Select(one => SendMessageAsync<string>(new Do($"{one}"), new AgentId("cart", "fan"))));

    [EventMethod]
    async Task On(Added added) => world.Seen.Enqueue(added);
}
