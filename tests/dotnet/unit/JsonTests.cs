using System;
using System.Collections.Generic;
using System.Linq;
using ZmqAgents.Messages;

namespace ZmqAgents.Tests
{
    public enum Colour
    {
        Red,
        DarkGreen,
    }

    public class Everything
    {
        public double[] DataPoints { get; set; }

        public string Name { get; set; }

        public int? MaybeNumber { get; set; }

        public List<Everything> Children { get; set; }

        public Dictionary<string, decimal> Prices { get; set; }

        public byte[] Data { get; set; }

        public DateTime At { get; set; }

        public Guid Id { get; set; }

        public Colour Colour { get; set; }

        [WireName("class")]
        public string Kind { get; set; }

        public long Large;

        public float Small;

        public string ReadOnly => "not a field";
    }

    internal static class JsonTests
    {
        public static void MessageSurvivesRoundTrip()
        {
            var message = new Everything
            {
                DataPoints = new[] { 1, 0.1, -2.5e300, 1e-7, 1.0 / 3 },
                Name = "né \"quoted\" \\ \n \u2028 \U0001F99C \x01",
                MaybeNumber = -5,
                Children = new List<Everything> { new Everything { Name = "child" } },
                Prices = new Dictionary<string, decimal> { ["tea"] = 2.50m },
                Data = new byte[] { 0, 255, 7 },
                At = new DateTime(2026, 2, 3, 4, 5, 6, 789, DateTimeKind.Utc),
                Id = Guid.NewGuid(),
                Colour = Colour.DarkGreen,
                Kind = "k",
                Large = long.MaxValue,
                Small = 0.1f,
            };

            string text = Write(message);
            var back = Read<Everything>(text);

            Expect.Equal(text, Write(back));
            Expect.Equal(true, back.DataPoints.SequenceEqual(message.DataPoints));
            Expect.Equal(message.Name, back.Name);
            Expect.Equal(message.At, back.At.ToUniversalTime());
            Expect.Equal(message.Small, back.Small);
            Expect.Equal("child", back.Children[0].Name);
            Expect.Equal(2.50m, back.Prices["tea"]);
        }

        public static void FieldNamesMatchPython()
        {
            string text = Write(new Everything());

            foreach (string name in new[] { "data_points", "maybe_number", "class", "large", "colour" })
            {
                Expect.Equal(true, text.Contains("\"" + name + "\":"), name);
            }
            Expect.Equal(false, text.Contains("read_only"));
            Expect.Equal("http_code2", MessageFields.SnakeCase("HTTPCode2"));
            Expect.Equal("x", MessageFields.SnakeCase("X"));
        }

        public static void FieldsAreMatchedInAnySpelling()
        {
            foreach (string name in new[] { "data_points", "DataPoints", "dataPoints" })
            {
                Expect.Equal(2.0,
                    Read<Everything>("{\"" + name + "\": [1, 2], \"unknown\": {\"a\": [null]}}").DataPoints[1]);
            }
        }

        public static void EnumIsReadByNameAndByNumber()
        {
            Expect.Equal(Colour.DarkGreen, Read<Colour>("\"dark_green\""));
            Expect.Equal(Colour.DarkGreen, Read<Colour>("1"));
            Expect.Throws<JsonException>(() => Read<Colour>("\"blue\""));
        }

        public static void ErrorsNameTheField()
        {
            ExpectError("{\"children\": [{}, {\"data_points\": [1, \"two\"]}]}", "children[1].data_points[1]", "expected a number, got text");
            ExpectError("{\"name\": 5}", "name", "expected text, got a number");
            ExpectError("{\"large\": 1.5}", "large", "expected a whole number, got 1.5");
            ExpectError("{\"large\": 9223372036854775808}", "large", "9223372036854775808 doesn't fit into Int64");
            ExpectError("{\"data\": \"?\"}", "data", null);
            ExpectError("{\"small\": 1e999}", "small", "1e999 is too large");
        }

        public static void InvalidJsonIsRejected()
        {
            var wrong = new[]
            {
                "", "{", "{\"a\"}", "{\"a\":}", "{\"a\":1,}", "[1 2]", "[1,]", "01", "1.", ".5", "+1", "-", "1e", "nul", "tru", "\"", "\"\\x\"",
                "\"\\u12g4\"", "\"\n\"", "{} {}", "'a'", "NaN", new string('[', 100000),
            };
            foreach (string text in wrong)
            {
                Expect.Throws<JsonException>(() => Read<object>(text));
            }
        }

        public static void NonFiniteNumbersAreRejectedWithTheirPath()
        {
            var error = Expect.Throws<JsonException>(() => Write(new Everything
            {
                DataPoints = new[] { 1, double.NaN },
            }));
            Expect.Equal("data_points[1]", error.Path);
        }

        public static void CyclicMessagesAreRejected()
        {
            var message = new Everything { Children = new List<Everything>() };
            message.Children.Add(message);
            Expect.Throws<JsonException>(() => Write(message));
        }

        private static void ExpectError(string text, string path, string message)
        {
            var error = Expect.Throws<JsonException>(() => Read<Everything>(text));
            Expect.Equal(path, error.Path);
            Expect.Equal(message ?? error.Message, error.Message);
        }

        private static string Write(object value)
        {
            var to = new JsonWriter();
            Shape.Of(value.GetType()).Write(to, value);
            return to.ToString();
        }

        private static T Read<T>(string text)
        {
            var from = new JsonReader(text);
            var value = (T)Shape.Of(typeof(T)).Read(from);
            from.End();
            return value;
        }
    }
}
