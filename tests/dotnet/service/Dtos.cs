// The C# half of the table in test_dtos.py: awkward but ordinary classes, and a value of each.
using System.Collections;
using System.Collections.Immutable;
using System.Globalization;
using System.Text.Json.Serialization;
using ZmqAgents;

record Names(string FirstName, string HTTPStatus, int[] UserIDs, string Sha256 = "");
record Renamed([property: JsonPropertyName("e_mail")] string Email, [property: WireName("kind")] string Class);
record Ignored(string Name, [property: JsonIgnore] string? Password = null);
record Address(string? AddressLine1 = null);
record NamedAddress([property: WireName("address_line_1")] string? AddressLine1 = null);
record Optionals(string? Note, int? Count, int Size = 3);
record Line(string Name, int Count);
record Nested(IReadOnlyList<Line> Lines, Line? Gift, Dictionary<string, List<int>> ByName);
record Collections(HashSet<int> Set, ImmutableArray<string> Array, Dictionary<int, string> ById, int[][] Grid);
record Texts(string Unicode, string Markup, string Empty, char Letter);
record Integers(long Large, ulong Huge, byte Small);
record Floats(double Third, double Tiny, double Whole, float Single);
record Unbounded(double? Limit);
record NamedInfinity([property: JsonNumberHandling(JsonNumberHandling.AllowNamedFloatingPointLiterals)] double Limit);
record Money(decimal Price);
record LongMoney(decimal Price);
record ExactMoney(
    [property: JsonNumberHandling(JsonNumberHandling.WriteAsString | JsonNumberHandling.AllowReadingFromString)]
    decimal Price);
record Rate(decimal? Share);
record QuotedRate([property: JsonNumberHandling(JsonNumberHandling.AllowReadingFromString)] List<decimal> Shares);
record Blob(byte[] Data);
record Base64Blob(byte[] Data);
record Identified(Guid Id, Uri Link);
record Times(DateTime Utc, DateTime Naive, DateTimeOffset Zoned, DateOnly Day, TimeOnly Hour);
record Durations(TimeSpan Short, TimeSpan Long, TimeSpan Negative);
enum Status { Open, [JsonStringEnumMemberName("in_progress")] InProgress }
[JsonConverter(typeof(JsonNumberEnumConverter<Level>))]
enum Level { Low = 1, High = 2 }
record Enums(Status First, Status Second, Level Level);
enum Stage { InProgress }
record Misspelled(Stage Stage);
enum Stay { Open, CheckedIn }
record Counted(Stay Stay);
record CountedOptional(Stay? Stay);
record CountedKeys(Dictionary<Stay, int> Stays);
record CountedMember([property: JsonConverter(typeof(JsonStringEnumConverter))] Stay? Stay);
[JsonConverter(typeof(JsonStringEnumConverter<Meal>))]
enum Meal { Breakfast, Dinner }
record CountedMeal(Meal Meal);
record Digits(Stay Stay);
record EnumShapes(Status? Given, Status? Absent, Dictionary<Status, int> Counts, Dictionary<Level, Level?> Levels);
[Flags]
enum Extras { Cot = 1, View = 2 }
[Flags, JsonConverter(typeof(JsonNumberEnumConverter<Permits>))]
enum Permits { Read = 1, Write = 2 }
record Flagged(Extras Both, Extras Neither, Permits Rights);
[JsonPolymorphic(TypeDiscriminatorPropertyName = "kind"), JsonDerivedType(typeof(Circle), "circle")]
abstract record Figure;
record Circle(double Radius) : Figure;
record Drawing(Figure Figure);
record Paired((int, string) Pair);
record Strict(string Name);
readonly record struct Point(int X, int Y);
record Derived(string Name, int Count, bool IsGift) : Line(Name, Count);

class FixedAddress(string? addressLine2 = null)
{
    public string? AddressLine2 { get; } = addressLine2;
}

class Entity
{
    public required string Name { get; init; }
    public int Field;
    public List<string> Tags { get; } = [];
    public int Version { get; private set; }
    public Guid Id { get; } = Guid.NewGuid();
    public int Twice => 2 * Field;

    public Entity() { }

    public Entity(Guid id, int version) => (Id, Version) = (id, version);
}

sealed class Dtos : RoutedAgent
{
    private static readonly Guid SomeId = Guid.Parse("00112233-4455-6677-8899-aabbccddeeff");
    private static readonly DateTime Noon = new(2030, 1, 2, 12, 0, 0, 123, 456);

    private static readonly Dictionary<string, object> Samples = new object[]
    {
        new Names("Ann", "OK", [1, 2], "ab"),
        new Renamed("ann@example.com", "gift"),
        new Ignored("Ann"),
        new Address("Main Street"),
        new FixedAddress("Floor 3"),
        new NamedAddress("Main Street"),
        new Optionals(null, null),
        new Nested([new("tea", 2)], null, new() { ["GreenTea"] = [1] }),
        new Collections([7], ["a"], new() { [1] = "one" }, [[1], []]),
        new Texts("né 😀", "<a href=\"x\">\n\\", "", 'x'),
        new Integers(long.MinValue, ulong.MaxValue, 255),
        new Floats(1.0 / 3, 5e-324, 2, 0.1f),
        new Unbounded(double.PositiveInfinity),
        new NamedInfinity(double.PositiveInfinity),
        new Money(19.99m),
        new LongMoney(1234567890.1234567890123m),
        new ExactMoney(1234567890.1234567890123m),
        new Rate(0.05m / 12),
        new QuotedRate([0.05m / 12]),
        new Blob([0xfb, 0xff, 0]),
        new Base64Blob([0xfb, 0xff, 0]),
        new Identified(SomeId, new("https://example.com/a?b=c")),
        new Times(
            DateTime.SpecifyKind(Noon, DateTimeKind.Utc), Noon, new(Noon, TimeSpan.FromHours(5.5)), new(2030, 1, 2),
            new(9, 30)),
        new Durations(TimeSpan.FromMilliseconds(1500), TimeSpan.FromDays(400), TimeSpan.FromMinutes(-90)),
        new Enums(Status.Open, Status.InProgress, Level.High),
        new Misspelled(Stage.InProgress),
        new Counted(Stay.Open),
        new CountedOptional(Stay.Open),
        new CountedKeys(new() { [Stay.Open] = 3 }),
        new CountedMember(Stay.Open),
        new CountedMeal(Meal.Breakfast),
        new Digits((Stay)7),
        new EnumShapes(Status.InProgress, null, new() { [Status.InProgress] = 3 }, new() { [Level.Low] = Level.High }),
        new Flagged(Extras.Cot | Extras.View, 0, Permits.Read | Permits.Write),
        new Drawing(new Circle(1.5)),
        new Paired((1, "a")),
        new Strict(null!),
        new Point(1, 2),
        new Derived("tea", 2, true),
        new Entity(SomeId, 4) { Name = "Ann", Field = 5, Tags = { "new" } },
    }.ToDictionary(one => one.GetType().Name);

    [RpcMethod]
    public Task<object> On(string name) => Task.FromResult(Samples[name]);

    /// <summary>Sends a value of each class to Python, as a call and as an event.</summary>
    [RpcMethod]
    public async Task OnNames(List<string> names)
    {
        foreach (string name in names)
        {
            await SendMessageAsync<object>(Samples[name], new AgentId("inbox", "a"));
            await PublishMessageAsync(Samples[name], new TopicId("inbox", "a"));
        }
    }

    /// <summary>Gets Python's value of a class, and compares it with the one here.</summary>
    public static async Task<string> Fetch(DistributedRuntime runtime, string name)
    {
        object? got = await Fetch(runtime, name, (dynamic)Samples[name]);
        return Describe(got) == Describe(Samples[name]) ? "equal" : Describe(got);
    }

    private static Task<T> Fetch<T>(DistributedRuntime runtime, string name, T _) =>
        runtime.SendMessageAsync<T>(name, new AgentId("samples", "a"));

    /// <summary>Writes out a value without the serializer that is being tested.</summary>
    private static string Describe(object? value) => value switch
    {
        null => "null",
        string text => $"'{text}'",
        DateTime or DateTimeOffset or TimeOnly => ((IFormattable)value).ToString("O", CultureInfo.InvariantCulture),
        IConvertible or IFormattable => string.Create(CultureInfo.InvariantCulture, $"{value}"),
        IEnumerable items => $"[{string.Join(", ", items.Cast<object>().Select(Describe))}]",
        _ => value.GetType().Name + Describe(value.GetType().GetProperties().Select(one => one.GetValue(value))
            .Concat(value.GetType().GetFields().Select(one => one.GetValue(value)))),
    };
}
