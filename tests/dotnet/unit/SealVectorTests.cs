#if NET // Mono has no AesGcm
using System;
using System.Collections.Generic;
using System.Linq;
using ZmqAgents.Sealing;
using ZmqAgents.Transport;
using ZmqAgents.Wire;
using static ZmqAgents.Tests.VectorFile;
using Vector = System.Collections.Generic.Dictionary<string, object>;

namespace ZmqAgents.Tests
{
    /// <summary>The vectors that drive Python's seals, too.</summary>
    internal static class SealVectorTests
    {
        public static void KeysMatchTheVectors() => ForEach("keys", hasGossip: false, (value, result) =>
        {
            var key = ClusterKey.Parse((string)value["key"], (string)value["cluster"], "key");
            var wanted = (Vector)result;
            Expect.Equal(wanted["forwarder key"], key.ForwarderKey().Text);
            Expect.Equal(wanted["forwarder secret key"], Hex(key.ForwarderKey().Secret));
            Expect.Equal(wanted["seal secret"], Hex(key.SealSecret()));
        });

        public static void SealingGivesTheBytesOfTheVectors() => ForEach("seal", hasGossip: false, (value, result) =>
            TakeSteps(value, result, (seals, step) => TextOf(seals.Seal((long)step["path"], PartsOf(step)))));

        public static void OpeningGivesTheOutcomesOfTheVectors() => ForEach("open", hasGossip: false, (value, result) =>
            TakeSteps(value, result, (seals, step) => Open(seals, PartsOf(step))));

        public static void GossipPassesForNoEnvelope() => ForEach("open", hasGossip: true, (value, result) =>
        {
            var messages = Items<Vector>(value["steps"]).Select(PartsOf);
            foreach (var gossip in messages.Where(parts => parts[0].AsSpan().SequenceEqual("zmqagents/1"u8)))
            {
                Expect.Equal(false, SealedMessage.IsMarked(gossip));
                Expect.Throws<ProtocolException>(() => Envelope.Decode(gossip));
            }
        });

        private static void ForEach(string form, bool hasGossip, Action<Vector, object> check)
        {
            int count = 0;
            VectorFile.ForEach(["seals/seals"], vector =>
            {
                if ((string)vector["form"] == form && vector.ContainsKey("gossip") == hasGossip)
                {
                    count++;
                    check((Vector)vector["value"], vector["result"]);
                }
            });
            Expect.Equal(true, count > 0, "there are such vectors:");
        }

        private static void TakeSteps(Vector value, object result, Func<Seals, Vector, string> take)
        {
            string cluster = (string)value["cluster"];
            var keys = Items<string>(value["keys"]).Select(key => ClusterKey.Parse(key, cluster, "key"));
            Vector step = null;
            using var seals = new Seals(
                new NodeId(Unhex((string)value["node"]), 0),
                keys.Select(key => key.SealSecret()).ToArray(),
                clockUs: () => (long)step["now_us"],
                nonce: () => Unhex((string)step["nonce"]));
            var steps = Items<Vector>(value["steps"]);
            var outcomes = Items<object>(result);
            for (int number = 0; number < steps.Count; number++)
            {
                step = steps[number];
                string wanted = outcomes[number] as string ?? string.Join(" ", Items<string>(outcomes[number]));
                Expect.Equal(wanted, take(seals, step), $"step {number}");
            }
        }

        private static string Open(Seals seals, List<ArraySegment<byte>> parts)
        {
            if (!SealedMessage.IsMarked(parts))
            {
                return "unsealed";
            }
            try
            {
                var opened = seals.Open(parts);
                return opened == null ? "dropped" : TextOf(opened);
            }
            catch (ProtocolException)
            {
                return "refused";
            }
        }

        private static List<T> Items<T>(object list) => ((List<object>)list).Cast<T>().ToList();

        private static List<ArraySegment<byte>> PartsOf(Vector step) =>
            Sealer.Parts(Items<string>(step["parts"]).Select(Unhex).ToArray());

        private static string TextOf(IList<ArraySegment<byte>> parts) =>
            string.Join(" ", parts.Select(part => Hex(part)));
    }
}
#endif
