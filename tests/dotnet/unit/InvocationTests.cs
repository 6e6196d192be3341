using System;
using System.Collections.Generic;
using System.IO;
using System.Linq;
using System.Text;
using ZmqAgents.Hosting;
using ZmqAgents.Messages;
using ZmqAgents.Serialization;
using ZmqAgents.Wire;

namespace ZmqAgents.Tests
{
    /// <summary>The vectors of SPEC.md section 13.2, which drive the sidecar, too.</summary>
    internal static class InvocationTests
    {
        public static void InvocationsAndTheirResultsHaveTheBytesOfTheVectors()
        {
            string text = File.ReadAllText(Path.Combine(Program.Vectors, "sidecar", "invocations.json"));
            var vectors = (List<object>)new JsonReader(text).Value();
            Expect.Equal(3, vectors.Count);
            vectors.ForEach(vector => Check((Dictionary<string, object>)vector));
        }

        private static void Check(Dictionary<string, object> vector)
        {
            var codec = new Codec(warning => { }, new IMessageSerializer[0]);
            var request = new Request
            {
                TypeName = "zmqagents.Invocation",
                ContentType = "application/msgpack",
                Payload = new ArraySegment<byte>(VectorFile.Unhex((string)vector["request"])),
            };
            var invocation = new Invocation(request, new StateFormat(typeof(Basket)), codec);
            var got = invocation.Message;
            Expect.Equal(Joined(vector["topic"]), invocation.Topic == null ? "" : Joined(invocation.Topic));
            Expect.Equal(
                Joined(vector["message"]),
                $"{got.TypeName} {got.ContentType} {Encoding.UTF8.GetString(got.Data.ToArray())}");

            // The handler adds the item of an Add, and counts the items for a call.
            var items = ((Basket)invocation.State).Items;
            invocation.Begin(RoutedAgent.Make(null, new AgentId("basket"), () => new Holder()));
            if (got.TypeName == "Add")
            {
                items.Add((string)((Dictionary<string, object>)Parsed(got.Data))["item"]);
            }
            if (invocation.Topic != null)
            {
                Invocation.Keep(new TopicId("stock", items.Last()), codec.Encode(-1));
            }
            invocation.End();
            var result = invocation.Result(invocation.Topic == null ? (object)items.Count : null);
            Expect.Equal(vector["result"], VectorFile.Hex(result.Payload), (string)vector["name"]);
        }

        private static object Parsed(ArraySegment<byte> json) => new JsonReader(StateFormat.TextOf(json)).Value();

        private static string Joined(TopicId topic) => topic.Type + " " + topic.Source;

        private static string Joined(object texts) => string.Join(" ", texts as List<object> ?? new List<object>());

        public sealed class Basket
        {
            public List<string> Items { get; set; } = new List<string>();
        }

        private sealed class Holder : DurableAgent<Basket>
        {
        }
    }
}
