// State classes, some of which are versions of one another.
using System.Text.Json;
using System.Text.Json.Serialization;
using ZmqAgents.Messages;

namespace ZmqAgents.Tests;

public interface IChanging
{
    /// <summary>Changes the state, and describes it.</summary>
    string Change();
}

public class Changer<TState> : DurableAgent<TState>
    where TState : class, IChanging, new()
{
    [RpcMethod]
    public Task<string> On(Act act) => Task.FromResult(State.Change());
}

public class Line
{
    public string Name { get; set; } = "tea";
}

public class GiftLine : Line
{
    public string Card { get; set; } = "for you";
}

public class Cart : IChanging
{
    public decimal Total { get; set; }

    public List<Line> Lines { get; set; } = [];

    public virtual string Change() => FormattableString.Invariant($"{Total += 0.10m}");
}

public class CartWithVisits : Cart
{
    public int Visits { get; set; } = 100;

    public override string Change() => $"{base.Change()} after {++Visits} visits";
}

public class CartWithGift : Cart
{
    public override string Change()
    {
        Lines.Add(new GiftLine());
        return base.Change();
    }
}

public class CartWithHistory : Cart
{
    public Stack<int> History { get; set; } = new();

    public override string Change()
    {
        History.Push(1);
        History.Push(2);
        return base.Change();
    }
}

public class CartWithSecret : Cart
{
    private int _discount;

    public override string Change() => $"{++_discount}";
}

public class OpenLine : Line
{
    [JsonExtensionData]
    public Dictionary<string, JsonElement> Unknown { get; set; }
}

public class OpenCart : IChanging
{
    public List<OpenLine> Lines { get; } = [];

    public Dictionary<string, int> Stock { get; set; } = new(StringComparer.OrdinalIgnoreCase);

    public string Change() => $"{++Stock["TEA"]}";
}

public class RenamedCart : IChanging
{
    [WireName("total")]
    public decimal Sum { get; set; }

    public List<Line> Lines { get; set; } = [];

    public string Change() => FormattableString.Invariant($"{Sum += 0.10m}");
}

public enum Size
{
    Small = 1,
    Large = 2,
}

public class SizedCart : IChanging
{
    public Size Size { get; set; }  // at first 0, which has no name

    public string Change() => $"{Size}";
}
