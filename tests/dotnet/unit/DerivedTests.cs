using System;
using System.Collections.Generic;
using System.Linq;
using ZmqAgents.Members;
using ZmqAgents.Transport;
using ZmqAgents.Wire;

namespace ZmqAgents.Tests
{
    /// <summary>Values that all nodes must compute identically. A quiet member needs no views or digests.</summary>
    internal static class DerivedTests
    {
        private const int Tries = 300;  // one of three hosts stays unchosen once in 10^52

        public static void PlacementMatchesTheVectors() => VectorFile.ForEach(new[] { "derived" }, vector =>
        {
            var value = (Dictionary<string, object>)vector["value"];
            if ((string)vector["form"] != "places")
            {
                return;
            }
            var own = VectorFile.Node(value["sender"]);
            var table = new Table { Changed = (old, now) => { } };
            foreach (Dictionary<string, object> node in (List<object>)value["nodes"])
            {
                table.Merge(new ArraySegment<byte>(RecordOf(node).Encode()), 0);
            }
            var homes = new Homes(table, own, node => 0);
            var found = Enumerable.Range(0, Tries).Select(i => homes.Find((string)value["agent"]))
                .Where(node => node != null);
            var wanted = ((List<object>)vector["result"]).Select(VectorFile.Node).OrderBy(node => node);
            Expect.Equal(string.Join(" ", wanted),
                string.Join(" ", found.Select(node => node.Value).Distinct().OrderBy(node => node)));
        });

        public static void KeyPairsMatchTheVectors() => VectorFile.ForEach(new[] { "derived" }, vector =>
        {
            if ((string)vector["form"] != "key pair")
            {
                return;
            }
            var value = (Dictionary<string, object>)vector["value"];
            var result = (Dictionary<string, object>)vector["result"];
            var key = ClusterKey.Parse((string)value["key"], (string)value["cluster"], "key");
            Expect.Equal(VectorFile.Hex(VectorFile.Bytes(result["secret"])), VectorFile.Hex(key.Secret));
            Expect.Equal(VectorFile.Hex(VectorFile.Bytes(result["public"])), VectorFile.Hex(key.Public));
        });

        private static Record RecordOf(Dictionary<string, object> value)
        {
            object given;
            var record = new Record
            {
                NodeId = VectorFile.Node(value["node_id"]), Phase = Phase.Active, Cluster = "default",
            };
            record.Version = value.TryGetValue("version", out given) ? (long)given : 1;
            record.StartedMs = value.TryGetValue("started_ms", out given) ? (long)given : 0;
            record.Quiet = value.ContainsKey("quiet");
            if (value.TryGetValue("phase", out given))
            {
                record.Phase = (Phase)Enum.Parse(typeof(Phase), (string)given, ignoreCase: true);
            }
            if (value.TryGetValue("pinned", out given))
            {
                record.Pinned.UnionWith(((List<object>)given).Cast<string>());
            }
            if (value.TryGetValue("types", out given))
            {
                foreach (var type in (Dictionary<string, object>)given)
                {
                    var hosted = (Dictionary<string, object>)type.Value;
                    record.Types[type.Key] = new HostedType
                    {
                        Policy = (string)hosted["policy"], Weight = (long)hosted["weight"],
                    };
                }
            }
            return record;
        }
    }
}
