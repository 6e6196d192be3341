using System;
using System.Collections.Generic;
using System.Linq;
using ZmqAgents.Wire;

namespace ZmqAgents.Members
{
    /// <summary>The membership table (SPEC.md section 6.2).</summary>
    internal sealed class Table
    {
        private const int MaxNodes = 8192;
        private const int MaxTombstones = 4096;
        private const double TombstoneSeconds = 600;

        private readonly Dictionary<NodeId, Entry> _live = new Dictionary<NodeId, Entry>();
        private readonly Dictionary<NodeId, Tombstone> _gone = new Dictionary<NodeId, Tombstone>();

        /// <summary>Increases with every change.</summary>
        public long Version { get; private set; }

        public int Count => _live.Count;

        public IEnumerable<Record> Members => _live.Values.Select(entry => entry.Record);

        /// <summary>
        /// Raised with the old and the new record when a member joins (the old one is null), changes, leaves (the new
        /// one has that phase), or dies (the new one is null). Edits change a record in place, so both may be one
        /// object.
        /// </summary>
        public Action<Record, Record> Changed { get; set; }

        public Record Find(NodeId node)
        {
            Entry entry;
            return _live.TryGetValue(node, out entry) ? entry.Record : null;
        }

        /// <summary>The bytes of a node's record if it has that version.</summary>
        public byte[] Encoded(NodeId node, long version)
        {
            Entry entry;
            return _live.TryGetValue(node, out entry) && entry.Record.Version == version ? entry.Encoded : null;
        }

        /// <summary>The entries of this table, for a SYNC_PULL.</summary>
        public VersionEntry[] Entries() =>
            _live.Values.Select(entry => new VersionEntry
            {
                Node = entry.Record.NodeId, Version = entry.Record.Version,
            }).Take(FieldReader.MaxArrayItems).ToArray();

        /// <summary>The records that are newer than a peer's entries.</summary>
        public List<byte[]> NewerThan(VersionEntry[] entries)
        {
            var held = new Dictionary<NodeId, long>();
            foreach (var entry in entries)
            {
                held[entry.Node] = entry.Version;
            }
            long version;
            return _live.Values.Where(entry =>
                !held.TryGetValue(entry.Record.NodeId, out version) || version < entry.Record.Version)
                .Select(entry => entry.Encoded).ToList();
        }

        /// <summary>Stores a record if it is newer. Throws <see cref="ProtocolException"/> if it is invalid.</summary>
        public void Merge(ArraySegment<byte> data, double now)
        {
            if (Edits.IsEdits(data))
            {
                MergeEdits(data, now);
                return;
            }
            if (Record.IsChanges(data))
            {
                var whole = Record.Apply(data, Encoded);
                if (whole == null)
                {
                    return; // a pull will fetch it
                }
                data = whole.Value;
            }
            var record = Record.Decode(data);
            Tombstone tombstone;
            Entry known;
            if (_gone.TryGetValue(record.NodeId, out tombstone) && tombstone.Version >= record.Version)
            {
                return;
            }
            bool isKnown = _live.TryGetValue(record.NodeId, out known);
            if (isKnown && record.Version < known.Record.Version)
            {
                return;
            }
            if (record.Phase == Phase.Left)
            {
                MarkGone(record.NodeId, record.Version, now, record);
                return;
            }
            var encoded = data.ToArray();
            if ((isKnown && record.Version == known.Record.Version && !IsGreater(encoded, known.Encoded))
                || (!isKnown && Count >= MaxNodes))
            {
                return;
            }
            _gone.Remove(record.NodeId);
            _live[record.NodeId] = new Entry(record, encoded);
            Version++;
            Changed(known?.Record, record);
        }

        /// <summary>Records that a node is dead at that version, or has left.</summary>
        public void MarkGone(NodeId node, long version, double now, Record last = null)
        {
            Tombstone tombstone;
            Entry known;
            bool isKnown = _live.TryGetValue(node, out known);
            if (isKnown ? known.Record.Version > version : _gone.TryGetValue(node, out tombstone)
                && tombstone.Version >= version)
            {
                return;
            }
            _gone[node] = new Tombstone { Version = version, At = now };
            DropOld(now);
            Remove(node, last);
        }

        /// <summary>
        /// Removes a node of unknown liveness without a tombstone, so that any record of it restores it.
        /// </summary>
        public void Forget(NodeId node) => Remove(node, null);

        private void MergeEdits(ArraySegment<byte> data, double now)
        {
            var edits = Edits.Decode(data);
            Entry known;
            if (!_live.TryGetValue(edits.NodeId, out known) || known.Record.Version != edits.Version - 1)
            {
                return; // they are known, or a pull will fetch the record
            }
            if (known.TryEdit(edits, data.Count))
            {
                Version++;
                Changed(known.Record, known.Record);
                return;
            }
            // The result may be too large, and then the table must keep the present version.
            var copy = Record.Decode(new ArraySegment<byte>(known.Encoded));
            edits.ApplyTo(copy);
            Merge(new ArraySegment<byte>(copy.EncodeEdited(known.Encoded)), now);
        }

        private void Remove(NodeId node, Record last)
        {
            Entry known;
            if (_live.TryGetValue(node, out known))
            {
                _live.Remove(node);
                Version++;
                Changed(known.Record, last);
            }
        }

        private void DropOld(double now)
        {
            while (_gone.Count > 0)
            {
                var oldest = _gone.OrderBy(entry => entry.Value.At).First();
                if (_gone.Count <= MaxTombstones && oldest.Value.At + TombstoneSeconds > now)
                {
                    return;
                }
                _gone.Remove(oldest.Key);
            }
        }

        private static bool IsGreater(byte[] one, byte[] other)
        {
            for (int i = 0; i < Math.Min(one.Length, other.Length); i++)
            {
                if (one[i] != other[i])
                {
                    return one[i] > other[i];
                }
            }
            return one.Length > other.Length;
        }

        /// <summary>A record and its bytes, which are needed for pulls, ties and changes.</summary>
        private sealed class Entry
        {
            private byte[] _encoded;

            /// <summary>The size of the edits that <see cref="_encoded"/> lacks.</summary>
            private int _editBytes;

            public Entry(Record record, byte[] encoded)
            {
                Record = record;
                _encoded = encoded;
            }

            public Record Record { get; }

            /// <summary>After edits, the first use encodes the record.</summary>
            public byte[] Encoded
            {
                get
                {
                    if (_editBytes > 0)
                    {
                        _encoded = Record.EncodeEdited(_encoded);
                        _editBytes = 0;
                    }
                    return _encoded;
                }
            }

            /// <summary>Applies edits of that size, unless the result might exceed the limit of a record.</summary>
            public bool TryEdit(Edits edits, int bytes)
            {
                if (!edits.SurelyFit(Record, _encoded.Length + _editBytes + bytes))
                {
                    return false;
                }
                edits.ApplyTo(Record);
                _editBytes += bytes;
                return true;
            }
        }

        private struct Tombstone
        {
            public long Version;
            public double At;
        }
    }
}
