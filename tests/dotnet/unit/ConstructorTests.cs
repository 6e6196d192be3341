using System;
using System.Collections.Generic;
using System.Linq;
using System.Text;
using System.Threading.Tasks;
using ZmqAgents.Hosting;
using ZmqAgents.Messages;

namespace ZmqAgents.Tests
{
    /// <summary>Immutable messages. Mono's compiler has no records, so test_package.py covers those.</summary>
    internal static class ConstructorTests
    {
        public static void ConstructorGetsFieldsAndDefaults()
        {
            var data = MessageTypes.Encode(Read("{\"note\":\"n\",\"item_count\":2}")).Data;
            Expect.Equal("{\"item_count\":2,\"colour\":\"DarkGreen\",\"note\":\"n\"}", Encoding.UTF8.GetString(data.Array));
        }

        public static void MissingAndRejectedValuesAreNamed()
        {
            Expect.Equal("Order: the required field item_count is missing",
                Expect.Throws<SerializationException>(() => Read("{\"count\":2}")).Message);
            Expect.Equal("Order: Order rejected its values: negative",
                Expect.Throws<SerializationException>(() => Read("{\"item_count\":-1}")).Message);
        }

        public static void UnreadableMessageIsNamedAtRegistration()
        {
            foreach (var type in new[] { typeof(Mismatched), typeof(IDisposable), typeof(Dictionary<int, int>) })
            {
                var error = Expect.Throws<ConfigException>(() => Handlers.Of(typeof(Taker<>).MakeGenericType(type)));
                Expect.Equal(true, error.Message.Contains("On can't receive its messages: " + type.Name), error.Message);
            }
        }

        public static void UnreadableNestedTypeIsAWarning()
        {
            string warning = Handlers.Of(typeof(Taker<List<TimeSpan?>>)).Warnings.Single();
            Expect.Equal(true, warning.Contains("TimeSpan is not supported"), warning);
            Expect.Equal(0, Handlers.Of(typeof(Taker<Everything>)).Warnings.Count);
        }

        private static object Read(string json) => MessageTypes.Decode(
            "Order", MessageTypes.Json, new ArraySegment<byte>(Encoding.UTF8.GetBytes(json)), typeof(Order));

        public class Order
        {
            public Order(int itemCount, Colour? colour = Tests.Colour.DarkGreen)
            {
                if (itemCount < 0)
                {
                    throw new ArgumentException("negative");
                }
                ItemCount = itemCount;
                Colour = colour;
            }

            public int ItemCount { get; }

            public Colour? Colour { get; }

            public string Note { get; set; }
        }

        public class Mismatched
        {
            public Mismatched(int other)
            {
            }
        }

        public class Taker<T> : RoutedAgent
        {
            [RpcMethod]
            public Task On(T message) => Task.CompletedTask;
        }
    }
}
