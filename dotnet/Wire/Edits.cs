using System;
using System.Collections.Generic;
using System.Linq;

namespace ZmqAgents.Wire
{
    /// <summary>The entries that one version of a record removes and adds (SPEC.md section 6.1).</summary>
    internal sealed class Edits
    {
        private const int Required = 12;
        private const int UnchangedFields = 6;

        /// <summary>More than a longer version and the headers of all collections and pages add to a record.</summary>
        private const int HeaderBytes = 4096;

        /// <summary>An array of two, and 2^63 - 1.</summary>
        private static readonly byte[] Prefix = { 0x92, 0xcf, 0x7f, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff };

        private readonly Record _added = new Record();
        private List<string> _removedTypes, _removedPinned, _removedSubscriptions, _removedReadable;

        public NodeId NodeId { get; private set; }

        /// <summary>The version that they lead to.</summary>
        public long Version { get; private set; }

        /// <summary>Whether it encodes edits. <see cref="Record.IsChanges"/> holds for those too.</summary>
        public static bool IsEdits(ArraySegment<byte> data) => data.Take(Prefix.Length).SequenceEqual(Prefix);

        /// <summary>Decodes what <see cref="IsEdits"/> holds for. Throws <see cref="ProtocolException"/>.</summary>
        public static Edits Decode(ArraySegment<byte> data)
        {
            var from = Record.Open(data);
            from.Array(2);
            from.Uint();
            int count = from.Array(MsgpackReader.Any);
            Fields.Check(count >= Required, "edits lack fields");
            var edits = new Edits { NodeId = from.Node(), Version = from.Uint() };
            Fields.Check(edits.Version > 1, "no edits lead to the first version");
            for (int field = 0; field < UnchangedFields; field++)
            {
                Fields.Check(from.Nil(), "edits to a field that they can't change");
            }
            edits._removedTypes = ReadPair(from, edits._added.ReadTypes);
            edits._removedPinned = ReadPair(from, edits._added.ReadPinned);
            edits._removedSubscriptions = ReadPair(from, edits._added.ReadSubscriptions);
            edits._removedReadable = ReadPair(from, edits._added.ReadReadable);
            Record.SkipRest(from, count - Required);
            from.End();
            return edits;
        }

        /// <summary>
        /// Whether the edited record certainly keeps to the limit. <paramref name="bytes"/> is the size of its last
        /// encoding and of all edits since, including these.
        /// </summary>
        public bool SurelyFit(Record record, int bytes)
        {
            int omitted = 2 * (record.Types.Count + _added.Types.Count); // a type may lack two empty fields
            return bytes + omitted + HeaderBytes <= Record.MaxRecordBytes;
        }

        /// <summary>Turns the record into its next version, in place.</summary>
        public void ApplyTo(Record record)
        {
            record.Version = Version;
            Edit(record.Types, _removedTypes, _added.Types);
            record.Pinned.ExceptWith(_removedPinned);
            record.Pinned.UnionWith(_added.Pinned);
            Edit(record.Subscriptions, _removedSubscriptions, _added.Subscriptions);
            Edit(record.Readable, _removedReadable, _added.Readable);
        }

        /// <summary>Returns the removed keys, and has the added entries read.</summary>
        private static List<string> ReadPair(MsgpackReader from, Action<MsgpackReader> readAdded)
        {
            Fields.Check(from.Array(MsgpackReader.Any) == 2, "an edit is the removed keys and the added entries");
            var removed = Record.ReadTexts(from, MsgpackReader.Any);
            readAdded(from);
            return removed;
        }

        private static void Edit<T>(Dictionary<string, T> map, List<string> removed, Dictionary<string, T> added)
        {
            foreach (string key in removed)
            {
                map.Remove(key);
            }
            foreach (var entry in added)
            {
                map[entry.Key] = entry.Value;
            }
        }
    }
}
