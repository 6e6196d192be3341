using System;
using System.Collections.Generic;
using System.Linq;
using ZmqAgents.Members;
using ZmqAgents.Wire;

namespace ZmqAgents.Tests
{
    /// <summary>Edits to the records in a table (SPEC.md section 6.1).</summary>
    internal static class EditTests
    {
        private static readonly NodeId Author = new NodeId(Enumerable.Repeat((byte)1, NodeId.Size).ToArray(), 0);

        public static void EditsGiveTheBytesOfTheVectors() => VectorFile.ForEach(new[] { "edits" }, vector =>
        {
            var parts = ((List<object>)vector["parts"]).ConvertAll(part => VectorFile.Unhex((string)part));
            if ((string)vector["form"] == "edits")
            {
                var table = TableOf(parts.ToArray());
                Expect.Equal(VectorFile.Hex(VectorFile.Bytes(vector["value"])), VectorFile.Hex(Relayed(table)));
            }
            else // a ROSTER, whose flag matters only to authors of edits
            {
                var envelope = Envelope.Decode(parts.ConvertAll(part => new ArraySegment<byte>(part)));
                Expect.Equal(true, ((Roster)envelope.Frames.Single()).Whole);
            }
        });

        public static void EditsToAnotherVersionAreIgnored()
        {
            Expect.Equal(0, TableOf(Pin(2, "a/x")).Count);
            var table = TableOf(Whole(2), Pin(2, "a/old"), Pin(4, "a/early"), Pin(3, "a/next"));
            Expect.Equal("a/next", string.Join(" ", table.Find(Author).Pinned));
        }

        public static void InvalidEditsChangeNothing()
        {
            var table = TableOf(Whole(1, "a/x"));
            byte[] valid = Edit(2, new[] { "a/x" }, new string[0]);
            byte[] withPhase = valid.ToArray();
            withPhase[Array.IndexOf(valid, (byte)0xc0)] = 3;
            var invalid = new[]
            {
                Edit(2, new[] { "a/x" }, new[] { "no agent id" }), Pin(1, "a/y"), withPhase,
                valid.Take(valid.Length - 1).ToArray(), valid.Concat(new byte[1]).ToArray(),
            };
            foreach (byte[] edits in invalid)
            {
                Expect.Throws<ProtocolException>(() => Merge(table, edits));
            }
            Expect.Equal("a/x", table.Find(Author).Pinned.Single());
            Expect.Equal(1L, table.Find(Author).Version);
        }

        public static void EditsMayFillARecordButNotExceedItsLimit()
        {
            var agents = Enumerable.Range(1000, 4180).Select(number => $"a/{number}".PadRight(1000)).ToArray();
            var table = TableOf(Whole(1, agents.Take(4000).ToArray()), Pin(2, agents.Skip(4000).ToArray()));
            int room = Record.MaxRecordBytes - Whole(2, agents).Length;
            Merge(table, Pin(3, "b/".PadRight(1000), "c/".PadRight(room - 1006))); // each has a header of 3 bytes
            var error = Expect.Throws<ProtocolException>(() => Merge(table, Pin(4, "d/x")));
            Expect.Equal(WireCode.TooLarge, error.Code);
            Expect.Equal(false, table.Find(Author).Pinned.Contains("d/x"));
            Expect.Equal(Record.MaxRecordBytes, Relayed(table).Length);
        }

        public static void EditsNeitherCopyNorDecodeTheRecord()
        {
            var table = TableOf(Whole(1, "a/x"));
            var record = table.Find(Author);
            Merge(table, Pin(2, "a/y"));
            Expect.Equal(true, ReferenceEquals(record, table.Find(Author)));
            Expect.Equal(2, record.Pinned.Count);
        }

        public static void TieIsDecidedByTheEditedBytes()
        {
            var table = TableOf(Whole(1), Pin(2, "a/m"), Whole(2, "a/a"));
            Expect.Equal("a/m", table.Find(Author).Pinned.Single());
            Merge(table, Whole(2, "a/z"));
            Expect.Equal("a/z", table.Find(Author).Pinned.Single());
        }

        public static void ChangesApplyToThePagesThatEditsHaveMade()
        {
            var vectors = new List<Dictionary<string, object>>();
            VectorFile.ForEach(new[] { "edits" }, vectors.Add);
            var paging = vectors.Single(one => (string)one["name"] == "edits after which the subscriptions have pages");
            var table = TableOf(((List<object>)paging["parts"]).Select(hex => VectorFile.Unhex((string)hex)).ToArray());
            var edited = new MsgpackReader(new ArraySegment<byte>(VectorFile.Bytes(paging["value"])));
            var replaced = new Dictionary<int, string> { [1] = "03", [10] = "90" }; // version 3, no changed page
            var to = new MsgpackWriter();
            to.Array(2);
            to.Uint(2);
            int count = edited.Array(MsgpackReader.Any);
            to.Array(count);
            for (int field = 0; field < count; field++)
            {
                int at = edited.At;
                edited.Skip();
                to.Raw(replaced.ContainsKey(field) ? Hex(replaced[field]) : edited.Since(at));
            }
            Merge(table, to.ToArray());
            Expect.Equal(3L, table.Members.Single().Version);
            Expect.Equal(65, table.Members.Single().Subscriptions.Count);
        }

        public static void InstancesAreSortedByTheirBytes()
        {
            string relayed = VectorFile.Hex(Relayed(TableOf(Whole(1), Pin(2, "a/\U0001F600", "a/\uff21"))));
            Expect.Contains("a5612fefbca1" + "a6612ff09f9880", relayed); // UTF-16 has them the other way round
        }

        public static void HomesFollowEdits()
        {
            var table = TableOf(Whole(1, "a/x"));
            var homes = new Homes(table, Author, node => 0);
            Expect.Equal(Author, homes.PinnedAt("a/x"));
            Expect.Equal(null, homes.PinnedAt("a/y"));
            Merge(table, Edit(2, new[] { "a/x" }, new[] { "a/y" }));
            Expect.Equal(null, homes.PinnedAt("a/x"));
            Expect.Equal(Author, homes.PinnedAt("a/y"));
        }

        private static Table TableOf(params byte[][] updates)
        {
            var table = new Table { Changed = (old, now) => { } };
            Array.ForEach(updates, update => Merge(table, update));
            return table;
        }

        private static void Merge(Table table, byte[] update) => table.Merge(new ArraySegment<byte>(update), 0);

        /// <summary>The table's only record, as the response to a pull has it.</summary>
        private static byte[] Relayed(Table table) => table.NewerThan(new VersionEntry[0]).Single();

        private static byte[] Whole(long version, params string[] pinned) => new Record
        {
            NodeId = Author, Version = version, Phase = Phase.Active, Pinned = new HashSet<string>(pinned),
        }.Encode();

        private static byte[] Pin(long version, params string[] agents) => Edit(version, new string[0], agents);

        /// <summary>Edits that remove and add instances.</summary>
        private static byte[] Edit(long version, string[] removed, string[] added)
        {
            var to = new MsgpackWriter();
            to.Raw(Hex("92cf7fffffffffffffff9c"));
            to.Node(Author);
            to.Uint(version);
            to.Raw(Hex("c0c0c0c0c0c0" + "929080"));
            to.Array(2);
            foreach (string[] agents in new[] { removed, added })
            {
                to.Array(agents.Length);
                Array.ForEach(agents, to.Text);
            }
            to.Raw(Hex("929080" + "929080"));
            return to.ToArray();
        }

        private static ArraySegment<byte> Hex(string hex) => new ArraySegment<byte>(VectorFile.Unhex(hex));
    }
}
