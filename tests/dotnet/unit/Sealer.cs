using System;
using System.Collections.Generic;
using System.Linq;
using ZmqAgents.Sealing;
using ZmqAgents.Transport;
using ZmqAgents.Wire;

namespace ZmqAgents.Tests
{
    /// <summary>The seals of a node that doesn't run, with a clock that the test sets.</summary>
    internal sealed class Sealer
    {
        public const string OldKey = "zak1-AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh958vtZ";
        public const string NewKey = "zak1-oo0j_u7YzvjaMOgL8E9AnUxqFGF0kd1uLODwrRMB3RwY56Jl";
        public const long SecondUs = 1000000;

        public readonly NodeId Id = NodeId.Make(1);
        public readonly Seals Seals;
        public long NowUs = 1800000000 * SecondUs;

        public Sealer(string[] keys = null, string cluster = "default")
        {
            var secrets = (keys ?? new[] { OldKey }).Select(key => ClusterKey.Parse(key, cluster, "key").SealSecret());
            Seals = new Seals(Id, secrets.ToArray(), () => NowUs, Seals.RandomNonce);
        }

        public static byte[] Joined(IEnumerable<ArraySegment<byte>> parts) => parts.SelectMany(part => part).ToArray();

        public static List<ArraySegment<byte>> Parts(params byte[][] parts) =>
            parts.Select(part => new ArraySegment<byte>(part)).ToList();

        /// <summary>An unsealed envelope of this node, in its first session.</summary>
        public List<ArraySegment<byte>> Plain(NodeId to, Frame frame) =>
            new Envelope { Source = Id, Destination = to, Session = 1, Frames = { frame } }.Encode();

        public IList<ArraySegment<byte>> Seal(NodeId to, Frame frame = null, long path = 1) =>
            Seals.Seal(path, Plain(to, frame ?? new Ping()));

        public bool Accepts(IList<ArraySegment<byte>> message) => Seals.Open(message) != null;

        public ProtocolException Refuses(IList<ArraySegment<byte>> message) =>
            Expect.Throws<ProtocolException>(() => Seals.Open(message));
    }
}
