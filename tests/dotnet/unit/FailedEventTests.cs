using System;
using System.Collections.Generic;
using System.IO;
using System.Linq;
using System.Text;
using ZmqAgents.Hosting;
using ZmqAgents.Messages;
using ZmqAgents.Wire;

namespace ZmqAgents.Tests
{
    /// <summary>The vectors of EVENT_FAILED, which drive the members with a store, too.</summary>
    internal static class FailedEventTests
    {
        public static void ReportsAreThoseOfTheVectors()
        {
            string text = File.ReadAllText(Path.Combine(Program.Vectors, "failures", "reports.json"));
            foreach (Dictionary<string, object> vector in (List<object>)new JsonReader(text).Value())
            {
                var argument = (Dictionary<string, object>)vector["argument"];
                var context = (Dictionary<string, object>)argument["context"];
                var frame = new Event
                {
                    TopicType = (string)argument["topic_type"],
                    TopicSource = (string)argument["topic_source"],
                    MessageId = (string)argument["message_id"],
                    Sender = (string)argument["sender"],
                    TypeName = (string)argument["type_name"],
                    ContentType = (string)argument["content_type"],
                    Payload = new ArraySegment<byte>(Convert.FromBase64String((string)argument["payload"])),
                    Context = context?.ToDictionary(entry => entry.Key, entry => (string)entry.Value),
                    Token = (string)argument["token"],
                };

                var report = FailedEvents.ReportOf(
                    frame, (string)argument["recipient"], (string)argument["reason"], (bool)argument["raised"]);

                Expect.Equal(TextOf(MessageTypes.ToJson(argument, "the vector")), TextOf(report));
            }
        }

        private static string TextOf(ArraySegment<byte> json) => Encoding.UTF8.GetString(json.ToArray());
    }
}
