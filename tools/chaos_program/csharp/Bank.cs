// A host of the bank's agents, which runs until its standard input ends. No handler catches an exception, and no job
// has a second attempt: every fault is the runtime's to survive.
using ZmqAgents;

var runtime = await DistributedRuntime.CreateAsync(new RuntimeSettings());
await RoutedAgent.RegisterAsync(runtime, "teller", () => new Teller());
await RoutedAgent.RegisterAsync(runtime, "account", () => new Account());
await RoutedAgent.RegisterAsync(runtime, "ledger", () => new Ledger());
await runtime.StartAsync();
Console.WriteLine("started");
await Console.OpenStandardInput().CopyToAsync(Stream.Null);

internal class Transfer
{
    public int Number { get; set; }

    public string Payer { get; set; }

    public string Payee { get; set; }

    public int Amount { get; set; }

    public double Seconds { get; set; }
}

internal class Booking
{
    public int Transfer { get; set; }

    public int Amount { get; set; }

    /// <summary>New in each run of the account's handler, so that the event of a discarded run shows.</summary>
    public string Stamp { get; set; } = "";
}

internal class Book
{
    public List<Booking> Bookings { get; set; } = [];
}

[TypeSubscription("transfers")]
internal class Teller : DurableAgent<Book>
{
    [RpcMethod, EventMethod]
    public async Task<int> On(Transfer transfer, MessageContext context)
    {
        var debit = new Booking { Transfer = transfer.Number, Amount = -transfer.Amount };
        var credit = new Booking { Transfer = transfer.Number, Amount = transfer.Amount };
        var payee = new AgentId("account", transfer.Payee);
        State.Bookings.Add(credit);
        await Runtime.SendOnceAsync<int>(debit, new AgentId("account", transfer.Payer), $"debit-{transfer.Number}");
        await Task.Delay(TimeSpan.FromSeconds(transfer.Seconds), context.CancellationToken);
        string id = $"credit-{transfer.Number}";
        if (transfer.Number % 2 == 0)
        {
            return await Runtime.SendOnceAsync<int>(credit, payee, id);
        }
        await Runtime.SubmitAsync(credit, payee, id);
        return await Runtime.JobResultAsync<int>(payee, id, context.CancellationToken);
    }
}

internal class Account : DurableAgent<Book>
{
    [RpcMethod]
    public async Task<int> On(Booking booking)
    {
        booking.Stamp = Guid.NewGuid().ToString("N");
        State.Bookings.Add(booking);
        await PublishMessageAsync(booking, new TopicId("booked", Id.Key));
        await Task.Delay(100); // so that faults find handlers running
        return State.Bookings.Sum(one => one.Amount);
    }
}

[TypeSubscription("booked")]
internal class Ledger : DurableAgent<Book>
{
    [EventMethod]
    public Task On(Booking booking)
    {
        State.Bookings.Add(booking);
        return Task.CompletedTask;
    }
}
