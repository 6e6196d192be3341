using ZmqAgents;

record Text(string Content);

record Number(int Value);

sealed class Db : IDisposable
{
    private static int _open;

    public Db() => Interlocked.Increment(ref _open);

    public static int Open => _open;

    public string Name { get; init; } = $"{Guid.NewGuid()}";

    public void Dispose() => Interlocked.Decrement(ref _open);
}

sealed class Tool : IDisposable
{
    public void Dispose() => Reports.Write("disposed", "tool");
}

[TypeSubscription("news")]
sealed class Orders(ILogger<Orders> log) : RoutedAgent
{
    [RpcMethod]
    public async ValueTask<Text> On(Text text, Db db, Db again, CancellationToken token)
    {
        log.LogDebug("{Content}", text.Content);
        await Task.Delay(1, token);
        return text.Content switch
        {
            "fail" => throw new InvalidOperationException("out of tea"),
            "relay" => await SendMessageAsync<Text>(text, new AgentId("echo", "a"), cancellationToken: token),
            "open" => new Text($"{Db.Open}"),
            _ => new Text(db == again ? db.Name : "two scopes"),
        };
    }

    [RpcMethod]
    public Task<string> On(string _, [FromKeyedServices("archive")] Db db) => Task.FromResult(db.Name);

    [EventMethod]
    public Task Hear(Text text, Db db) => throw new InvalidOperationException(text.Content);
}

/// <summary>Takes as many milliseconds as it is told.</summary>
sealed class Till(Tool tool) : RoutedAgent, IAsyncDisposable
{
    private int _running;

    [RpcMethod]
    public async Task<Number> On(Number number, CancellationToken token)
    {
        _running++;
        Reports.Write("began", $"{tool}");
        await Task.Delay(number.Value, token);
        _running--;
        return number;
    }

    public async ValueTask DisposeAsync()
    {
        await Task.Delay(10);
        Reports.Write("disposed", $"{Id} with {_running} handlers");
        if (Id.Key == "broken")
        {
            throw new IOException("the drawer is stuck");
        }
    }
}

/// <summary>Keeps its total in a hand-off.</summary>
sealed class Counter : RoutedAgent, IDisposable
{
    private int _total;

    [RpcMethod]
    public Task<Number> On(Number number) => Task.FromResult(new Number(_total += number.Value));

    public override Task<IDictionary<string, object>> SaveStateAsync() =>
        Task.FromResult<IDictionary<string, object>>(new Dictionary<string, object> { ["total"] = _total });

    public override Task LoadStateAsync(IDictionary<string, object> state) =>
        Task.FromResult(_total = Convert.ToInt32(state["total"]));

    public void Dispose() => Reports.Write("disposed", $"{Id} with {Interlocked.Exchange(ref _total, 0)}");
}
