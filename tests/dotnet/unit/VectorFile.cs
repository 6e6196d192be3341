using System;
using System.Collections.Generic;
using System.IO;
using System.Linq;
using ZmqAgents.Messages;
using ZmqAgents.Wire;

namespace ZmqAgents.Tests
{
    /// <summary>Reads tests/vectors, as the README there describes it.</summary>
    internal static class VectorFile
    {
        /// <summary>Checks each vector, and throws one <see cref="FailedException"/> that names all failures.</summary>
        public static void ForEach(string[] files, Action<Dictionary<string, object>> check)
        {
            var wrong = new List<string>();
            int count = 0;
            foreach (string file in files)
            {
                string text = File.ReadAllText(Path.Combine(Program.Vectors, file + ".json"));
                foreach (Dictionary<string, object> vector in (List<object>)new JsonReader(text).Value())
                {
                    count++;
                    try
                    {
                        check(vector);
                    }
                    catch (Exception error)
                    {
                        string said = error is FailedException ? error.Message : error.ToString();
                        wrong.Add(
                            $"{vector["clause"]} {vector["name"]}: {(said.Length > 2000 ? said.Substring(0, 2000) : said)}");
                    }
                }
            }
            Expect.Equal(true, count > 5, "the number of vectors is enough:");
            Expect.Equal("", string.Join("\n", wrong));
        }

        /// <summary>The bytes of <c>{"hex": text}</c>.</summary>
        public static byte[] Bytes(object value) => Unhex((string)((Dictionary<string, object>)value)["hex"]);

        public static NodeId Node(object value) => new NodeId(Bytes(value), 0);

        public static byte[] Unhex(string hex) =>
            Enumerable.Range(0, hex.Length / 2).Select(i => Convert.ToByte(hex.Substring(2 * i, 2), 16)).ToArray();

        public static string Hex(IEnumerable<byte> data) =>
            BitConverter.ToString(data.ToArray()).Replace("-", "").ToLowerInvariant();
    }
}
