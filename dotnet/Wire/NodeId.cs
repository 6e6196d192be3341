using System;

namespace ZmqAgents.Wire
{
    /// <summary>16 bytes that identify one incarnation of a process (SPEC.md section 2).</summary>
    internal struct NodeId : IEquatable<NodeId>, IComparable<NodeId>
    {
        public const int Size = 16;

        private const ulong Ordered = 0xFF;  // the first byte, which puts the id above nearly all random ones
        private const long LatestStartMs = (1L << 42) - 1;
        private const int HighRandomBits = 14;

        private readonly ulong _high;
        private readonly ulong _low;

        public NodeId(byte[] data, int at)
        {
            _high = Read(data, at);
            _low = Read(data, at + 8);
        }

        private NodeId(ulong high, ulong low)
        {
            _high = high;
            _low = low;
        }

        /// <summary>Whether it is valid for a node: ZeroMQ reserves ids that start with a zero.</summary>
        public bool IsNode => _high >> 56 != 0;

        /// <summary>Whether it is the wildcard id.</summary>
        public bool IsAnyone => _high == 0 && _low == 0;

        /// <summary>The last 8 bytes, from which call chains are numbered.</summary>
        public ulong Low => _low;

        /// <summary>Creates an id above those of older processes, since the lowest keeps a duplicated agent.</summary>
        public static NodeId Make(long startedMs)
        {
            var data = new byte[Size];
            using (var random = System.Security.Cryptography.RandomNumberGenerator.Create())
            {
                random.GetBytes(data);
            }
            ulong start = (ulong)Math.Min(Math.Max(startedMs, 0), LatestStartMs);
            ulong highRandom = Read(data, 0) % (1UL << HighRandomBits);
            return new NodeId(Ordered << 56 | start << HighRandomBits | highRandom, Read(data, 8));
        }

        public byte[] ToBytes()
        {
            var data = new byte[Size];
            CopyTo(data, 0);
            return data;
        }

        public void CopyTo(byte[] target, int at)
        {
            for (int i = 0; i < 8; i++)
            {
                target[at + i] = (byte)(_high >> (56 - 8 * i));
                target[at + 8 + i] = (byte)(_low >> (56 - 8 * i));
            }
        }

        public int CompareTo(NodeId other) =>
            _high != other._high ? _high.CompareTo(other._high) : _low.CompareTo(other._low);

        public bool Equals(NodeId other) => _high == other._high && _low == other._low;

        public override bool Equals(object other) => other is NodeId && Equals((NodeId)other);

        public override int GetHashCode() => (int)(_low ^ (_low >> 32));

        /// <summary>Enough of the first hexadecimal digits to tell nodes apart, as in Python's logs.</summary>
        public override string ToString() =>
            _high >> 56 == Ordered ? _high.ToString("x16") : (_high >> 32).ToString("x8");

        public static bool operator ==(NodeId a, NodeId b) => a.Equals(b);

        public static bool operator !=(NodeId a, NodeId b) => !a.Equals(b);

        private static ulong Read(byte[] data, int at)
        {
            ulong value = 0;
            for (int i = 0; i < 8; i++)
            {
                value = value << 8 | data[at + i];
            }
            return value;
        }
    }
}
