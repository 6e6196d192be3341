// The C# twins of the agent in tests/integration/programs/ledger.py.
using System.Diagnostics;
using System.Text;
using ZmqAgents.Serialization;
using StringValue = Google.Protobuf.WellKnownTypes.StringValue;

namespace ZmqAgents.Tests;

public record Act(string Verb, string Text);

public record Note(string Text, int Version);

/// <summary>Writes version 2 of a note, and also reads version 1.</summary>
public class NoteSerializer : IMessageSerializer
{
    public string ContentType => "application/x-note";

    public string GetTypeName(Type type) => type == typeof(Note) ? "Note" : null;

    public byte[] Serialize(object message) => Encoding.UTF8.GetBytes("2" + ((Note)message).Text);

    public object Deserialize(ArraySegment<byte> data, Type type) =>
        new Note(Encoding.UTF8.GetString(data[1..]), data[0] - '0');
}

public class Book
{
    public List<string> Entries { get; set; } = [];
}

internal static class Acts
{
    private static int _failures;

    /// <summary>Whether this process stalls in each "add", so that a test can kill it there.</summary>
    public static bool Stalls { get; set; }

    public static async Task<string> Do(
        DistributedRuntime runtime, AgentId id, Book book, Act act, MessageContext context)
    {
        switch (act.Verb)
        {
            case "where":
                return runtime.InstanceId;
            case "read":
                return string.Join(",", book.Entries);
            case "trace":
                return Activity.Current?.TraceId.ToString();
            case "user":
                return AgentUser.Current?.Id;
            case "call":
                return await runtime.SendMessageAsync<string>(new Act("read", ""), Program.IdOf(act.Text));
            case "pass on":
                return await runtime.SendOnceAsync<string>(
                    new Act("add", "x"), Program.IdOf(act.Text), context.MessageId);
            case "send two":
                string shared = act.Text == "" ? context.MessageId : act.Text;
                await runtime.SendOnceAsync<string>(new Act("add", "x"), Program.IdOf("ledger/bob"), shared);
                return await runtime.SendOnceAsync<string>(new Act("add", "y"), Program.IdOf("ledger/bob"), shared);
            case "ask the model":
                await runtime.SendMessageAsync<string>(runtime.InstanceId, new AgentId("model"));
                break;
            case "crash":
                Process.GetCurrentProcess().Kill();
                break;
        }
        book.Entries.Add(act.Text);
        if (act.Verb is "post" or "fail")
        {
            await runtime.PublishMessageAsync(new Act("add", act.Text), new TopicId("acts", id.Key + "-copy"));
            await Task.Delay(30);
        }
        if (act.Verb == "fail" || (act.Verb == "fail once" && _failures++ == 0))
        {
            throw act.Text == "own" ? new InvalidOperationException("it failed") : new ArgumentException("it failed");
        }
        if (act.Verb == "hang" || Stalls)
        {
            Program.Say("hangs", act.Text);
            context.CancellationToken.Register(() => Program.Say("cancelled", act.Text));
            await Task.Delay(-1, context.CancellationToken);
        }
        return book.Entries.Count.ToString();
    }
}

[TypeSubscription("acts")]
public class DurableLedger : DurableAgent<Book>
{
    [RpcMethod, EventMethod]
    public Task<string> On(Act act, MessageContext context) => Acts.Do(Runtime, Id, State, act, context);

    [RpcMethod]
    public Task<Note> On(Note note) => Task.FromResult(note with { Text = $"{note.Text} of version {note.Version}" });

    [RpcMethod]
    public Task<StringValue> On(StringValue text) => Task.FromResult(new StringValue { Value = text.Value + "!" });
}

[TypeSubscription("acts")]
public class RoutedLedger : RoutedAgent
{
    private readonly Book _book = new();

    [RpcMethod, EventMethod]
    public Task<string> On(Act act, MessageContext context) => Acts.Do(Runtime, Id, _book, act, context);

    [RpcMethod]
    public Task<Note> On(Note note) => Task.FromResult(note with { Text = $"{note.Text} of version {note.Version}" });

    [RpcMethod]
    public Task<StringValue> On(StringValue text) => Task.FromResult(new StringValue { Value = text.Value + "!" });

    public override Task<IDictionary<string, object>> SaveStateAsync() =>
        Task.FromResult<IDictionary<string, object>>(new Dictionary<string, object> { ["entries"] = _book.Entries });

    public override Task LoadStateAsync(IDictionary<string, object> state)
    {
        _book.Entries = [.. ((IEnumerable<object>)state["entries"]).Cast<string>()];
        return Task.CompletedTask;
    }
}
