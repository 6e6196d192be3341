using ZmqAgents;

// app.py has these two as dataclasses.
record FindOrder(int Number);

record Order(int Number, string Item, decimal Total, DateOnly DeliveryDate);

sealed class Orders(ILogger<Orders> log) : RoutedAgent
{
    // Each message gets its own ShopDb. The user has come along from the endpoint, through the Python agent.
    [RpcMethod]
    public Task<Order?> Find(FindOrder request, ShopDb db, CancellationToken token)
    {
        string customer = AgentUser.Current?.Id ?? throw new UnauthorizedAccessException("the call has no user");
        log.LogInformation("{Customer} asks for order {Number}", customer, request.Number);
        return db.FindAsync(customer, request.Number, token);
    }
}

/// <summary>Stands in for your DbContext.</summary>
sealed class ShopDb
{
    private readonly Dictionary<(string Customer, int Number), Order> _orders = new()
    {
        [("ann", 17)] = new(17, "green tea", 12.50m, new DateOnly(2030, 5, 6)),
        [("bob", 18)] = new(18, "a teapot", 39.00m, new DateOnly(2030, 5, 7)),
    };

    public async Task<Order?> FindAsync(string customer, int number, CancellationToken token)
    {
        await Task.Delay(10, token);
        return _orders.GetValueOrDefault((customer, number));
    }
}
