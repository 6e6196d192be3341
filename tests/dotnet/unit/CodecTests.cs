using System;
using System.Collections.Generic;
using System.Linq;
using System.Text;
using ZmqAgents.Messages;
using ZmqAgents.Serialization;
#if NET
using System.Text.Json;
using System.Text.Json.Serialization;
#endif

namespace ZmqAgents.Tests
{
    public struct Paid
    {
        public int Order;
        public int Euros;
    }

    [WireName("Payment")]
    public struct Settled
    {
        public int Euros;
    }

    public class Basket
    {
        public readonly List<string> Notes = new List<string>();
        private readonly List<int> _counts = new List<int>();

        public List<string> Items { get; } = new List<string>();

        public IReadOnlyList<int> Counts => _counts;

        public List<TimeSpan> Waits { get; set; }

        public int Size => Items.Count;
    }

    public class Fragile
    {
        public int Price
        {
            get { throw new InvalidOperationException("not priced yet"); }
            set { throw new InvalidOperationException("priced already"); }
        }
    }

#if NET
    public class Account
    {
        [JsonPropertyName("hash")]
        [JsonIgnore]
        public string PasswordHash { get; set; }

        [JsonPropertyName("e-mail")]
        public string Mail { get; set; }

        public JsonElement? Extra { get; set; }

        public required string Name { get; set; }
    }

    public class MendedAccount
    {
        [JsonPropertyName("e-mail")]
        [WireName("e-mail")]
        public string Mail { get; set; }

        [JsonPropertyName("first_name")]
        public string FirstName { get; set; }

        [JsonIgnore]
        public List<string> Cache { get; } = new List<string>();

        [JsonIgnore]
        internal string PasswordHash { get; set; }
    }
#endif

    /// <summary>Sends a <see cref="Word"/> as its bare text.</summary>
    public class WordSerializer : IMessageSerializer
    {
        public string ContentType { get; set; } = "text/plain";

        public string GetTypeName(Type type) => type == typeof(Word) ? "words.Word" : null;

        public byte[] Serialize(object message) => Encoding.UTF8.GetBytes(((Word)message).Text.Trim());

        public object Deserialize(ArraySegment<byte> data, Type type)
        {
            if (data.Count == 0)
            {
                throw new FormatException("a word has letters");
            }
            return new Word { Text = Encoding.UTF8.GetString(data.ToArray()) };
        }
    }

    internal static class CodecTests
    {
        public static void StructRefusesAResponseOfAnotherName()
        {
            Expect.Equal("bank/1 answered with Payment, not with Paid. If both are the same message, add "
                + "[WireName(\"Payment\")] to the struct Paid",
                Failure(() => Respond<Paid>("Payment", "{\"order\": 1, \"euros\": 3}", null)));
            Expect.Contains("Declined, not with Paid",
                Failure(() => Respond<Paid?>("Declined", "{\"order\": 1, \"reason\": \"no funds\"}", null)));
        }

        public static void StructTakesAResponseOfItsWireName() =>
            Expect.Equal(3, Respond<Settled>("Payment", "{\"order\": 1, \"euros\": 3}", null).Euros);

        public static void StructTakesItsOwnNameAndADict()
        {
            var log = new List<string>();
            Expect.Equal(3, Respond<Paid>("Paid", "{\"euros\": 3}", log).Euros);
            Expect.Equal(4, Respond<Paid>("dict", "{\"euros\": 4}", log).Euros);
            Expect.Equal(5.0, Respond<double>("int", "5", log));
            Expect.Equal(0, log.Count);
        }

        public static void FailureOfAMemberHasItsPathAndReason()
        {
            var codec = new Codec(null);
            Expect.Equal("list[0].price can't be written: InvalidOperationException: not priced yet",
                Failure(() => codec.Encode(new[] { new Fragile() })));
            Expect.Contains("priced already", Failure(() => Respond<Fragile>("Fragile", "{\"price\": 1}", null)));
            Expect.Equal("list[0] can't be written: a bare object has no value",
                Failure(() => codec.Encode(new[] { new object() })));
            Expect.Contains("the state.lazy can't be written: DivideByZeroException", Failure(() => codec.EncodeState(
                new Dictionary<string, object> { ["lazy"] = new[] { 0 }.Select(zero => 1 / zero) }, "a")));
        }

        public static void FailureOfASerializerHasItsReason()
        {
            var codec = new Codec(null, new WordSerializer());
            var empty = new ArraySegment<byte>(new byte[0]);

            Expect.Contains("words.Word can't be written: Object reference", Failure(() => codec.Encode(new Word())));
            Expect.Equal("words.Word can't be read: a word has letters",
                Failure(() => codec.Decode("words.Word", "text/plain", empty, typeof(Word))));
            Expect.Equal("words.Word came as application/json, and this process reads text/plain",
                Failure(() => codec.Decode("words.Word", MessageTypes.Json, empty, typeof(Word))));
            Expect.Contains("WordSerializer has an empty content type",
                Failure(() => new Codec(null, new WordSerializer { ContentType = null }).Encode(new Word())));
        }

        public static void FirstSerializerThatNamesAClassTakesIt()
        {
            var codec = new Codec(
                null, new ProtobufSerializer(), new WordSerializer(), new WordSerializer { ContentType = "x" });

            Expect.Equal("text/plain", codec.Encode(new Word { Text = "hi" }).ContentType);
            Expect.Equal(MessageTypes.Json, codec.Encode(new Paid()).ContentType);
        }

        public static void SkippedMembersAreNamedOnce()
        {
            var log = new List<string>();
            var codec = new Codec(log.Add);

            codec.Encode(new[] { new Basket(), new Basket() });

            Expect.Equal(1, log.Count);
            Expect.Contains("skips Items (give it a public setter", log[0]);
            foreach (string loss in new[] { "skips Counts", "skips Notes", "TimeSpan in Waits" })
            {
                Expect.Contains(loss, log[0]);
            }
            Expect.Equal(false, log[0].Contains("Size"));
        }

        public static void LossInAStateIsNamed()
        {
            var log = new List<string>();
            new Codec(log.Add).EncodeState(new Dictionary<string, object> { ["wait"] = TimeSpan.Zero }, "cart");
            Expect.Contains("in the state of 'cart', TimeSpan: the built-in JSON loses its value", log.Single());
        }

        public static void DecimalWithTooManyDigitsIsRefused()
        {
            string[] numbers = { "\"0.004166666666666666666666666667\"", "\"1E-30\"", "1." + new string('3', 30) };
            foreach (string json in numbers)
            {
                Expect.Contains("dict.rate: a decimal can't hold all digits",
                    Failure(() => Respond<Dictionary<string, decimal>>("dict", "{\"rate\": " + json + "}", null)));
            }
            Expect.Equal(1m / 3, Respond<decimal>("str", "\"0.33333333333333333333333333330000\"", null));
            Expect.Equal(0m, Respond<decimal>("float", "1.2345678901234567e-30", null));  // a float was never exact
        }

        public static void PythonsSpellingsAreRead()
        {
            Expect.Equal(2.50m, Respond<decimal>("str", "\"2.50\"", null));
            Expect.Equal("FB-FF", BitConverter.ToString(Respond<List<byte[]>>("list", "[\"-_8=\"]", null)[0]));
            Expect.Equal(1, Respond<IReadOnlyDictionary<string, int>>("dict", "{\"a\": 1}", null)["a"]);
        }

#if NET
        public static void DisregardedAttributesAreNamedAndTheFormatStays()
        {
            var log = new List<string>();

            var payload = new Codec(log.Add).Encode(new Account { Name = "ann", PasswordHash = "secret" });

            Expect.Equal("{\"password_hash\":\"secret\",\"mail\":null,\"extra\":null,\"name\":\"ann\"}",
                Encoding.UTF8.GetString(payload.Data));
            Expect.Contains("sends PasswordHash despite [JsonIgnore] (make it internal)", log.Single());
            Expect.Contains("calls Mail 'mail' despite [JsonPropertyName] (add [WireName(\"e-mail\")])", log[0]);
            Expect.Contains("loses the JsonElement in Extra", log[0]);
            Expect.Contains("doesn't require Name", log[0]);
        }

        public static void WayOutEndsTheWarning()
        {
            var log = new List<string>();
            new Codec(log.Add).Encode(new MendedAccount());
            Expect.Equal("", string.Concat(log));
        }

        public static void RequestBodyThatBecomesEmptyIsReported()
        {
            var log = new List<string>();
            new Codec(log.Add).Encode(JsonSerializer.Deserialize<Dictionary<string, object>>("{\"nights\": 3}"));
            Expect.Contains("JsonElement: the built-in JSON loses its value", log.Single());
        }
#endif

        private static T Respond<T>(string typeName, string json, List<string> log) =>
            (T)new Codec(text => log.Add(text)).DecodeResponse(
                typeName, MessageTypes.Json, new ArraySegment<byte>(Encoding.UTF8.GetBytes(json)), typeof(T), "bank/1");

        private static string Failure(Action act) => Expect.Throws<SerializationException>(act).Message;
    }
}
