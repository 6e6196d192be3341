using System;
using System.Collections.Generic;
using System.Linq;
using ZmqAgents.Wire;

namespace ZmqAgents.Sealing
{
    /// <summary>The wire form of a sealed envelope (SPEC.md section 12.7).</summary>
    internal sealed class SealedMessage
    {
        /// <summary>More than the largest envelope.</summary>
        private const int MaxBytes = 256 << 20;

        private const int SourceAt = 4;
        private const int DestinationAt = 22;
        private const int MarkAt = 38; // the forwarder routes by the bytes before it
        private const int PathAt = 39;
        private const int StampAt = 43;
        private const int NonceAt = 51;
        private const int ClearBytes = NonceAt + Cipher.NonceBytes;
        private const byte Mark = 0xc1; // msgpack never uses it, so no envelope of the forwarder has it there
        private const int SlackBytes = 128; // so that one part stays one part
        private const int ArrayHeadBytes = 5, BinaryHeadBytes = 5;

        /// <summary>The associated data: the routing bytes, the mark, the path, the stamp and the nonce.</summary>
        private readonly byte[] _clear;
        private readonly byte[] _encrypted;
        private readonly byte[] _tag;

        private SealedMessage(byte[] clear, byte[] encrypted, byte[] tag)
        {
            _clear = clear;
            _encrypted = encrypted;
            _tag = tag;
        }

        public NodeId Source => new NodeId(_clear, SourceAt);

        public NodeId Destination => new NodeId(_clear, DestinationAt);

        /// <summary>The sender's number for its connection with the forwarder.</summary>
        public long Path => ReadNumber(PathAt, StampAt);

        public long Stamp => ReadNumber(StampAt, NonceAt);

        /// <summary>Whether an envelope of this node is for the forwarder itself, which must read it.</summary>
        public static bool IsForForwarder(IList<ArraySegment<byte>> envelope) =>
            new NodeId(envelope[0].Array, envelope[0].Offset + DestinationAt).IsAnyone;

        /// <summary>Whether a message claims to be sealed. Any other can only be the forwarder's own.</summary>
        public static bool IsMarked(IList<ArraySegment<byte>> parts) =>
            parts.Count > 0 && parts[0].Count > MarkAt && parts[0].Array[parts[0].Offset + MarkAt] == Mark;

        /// <summary>Returns the parts of the sealed envelope.</summary>
        public static List<ArraySegment<byte>> Write(
            IList<ArraySegment<byte>> envelope, Cipher cipher, long path, long stamp, byte[] nonce)
        {
            var clear = new byte[ClearBytes];
            Buffer.BlockCopy(envelope[0].Array, envelope[0].Offset, clear, 0, MarkAt);
            clear[MarkAt] = Mark;
            WriteNumber(path, clear, PathAt, StampAt);
            WriteNumber(stamp, clear, StampAt, NonceAt);
            nonce.CopyTo(clear, NonceAt);

            byte[] plain = Pack(envelope);
            var encrypted = new byte[plain.Length];
            var tag = new byte[Cipher.TagBytes];
            cipher.Encrypt(nonce, plain, encrypted, tag, clear);

            var whole = new byte[ClearBytes + encrypted.Length + tag.Length];
            clear.CopyTo(whole, 0);
            encrypted.CopyTo(whole, ClearBytes);
            tag.CopyTo(whole, ClearBytes + encrypted.Length);
            return Cut(whole, largestPart: envelope.Max(part => part.Count));
        }

        /// <summary>Joins the parts, wherever they were cut. Throws <see cref="ProtocolException"/>.</summary>
        public static SealedMessage Read(IList<ArraySegment<byte>> parts)
        {
            long size = parts.Sum(part => (long)part.Count);
            if (size > MaxBytes)
            {
                throw new ProtocolException(WireCode.TooLarge, $"it has over {MaxBytes >> 20} MiB");
            }
            int tagAt = (int)size - Cipher.TagBytes;
            if (tagAt < ClearBytes)
            {
                throw new ProtocolException(WireCode.Malformed, "it is cut off");
            }
            return new SealedMessage(
                clear: Copy(parts, 0, ClearBytes),
                encrypted: Copy(parts, ClearBytes, tagAt),
                tag: Copy(parts, tagAt, (int)size));
        }

        /// <summary>Returns the envelope's parts; null if it was changed, or sealed with another key.</summary>
        public List<ArraySegment<byte>> Open(Cipher cipher)
        {
            var nonce = new byte[Cipher.NonceBytes];
            Buffer.BlockCopy(_clear, NonceAt, nonce, 0, nonce.Length);
            var plain = new byte[_encrypted.Length];
            return cipher.TryDecrypt(nonce, _encrypted, _tag, plain, _clear) ? Unpack(plain) : null;
        }

        private static byte[] Pack(IList<ArraySegment<byte>> parts)
        {
            var to = new MsgpackWriter(ArrayHeadBytes + parts.Sum(part => BinaryHeadBytes + part.Count));
            to.Array(parts.Count);
            foreach (var part in parts)
            {
                to.Binary(part);
            }
            return to.ToArray();
        }

        private static List<ArraySegment<byte>> Unpack(byte[] plain)
        {
            var from = new MsgpackReader(new ArraySegment<byte>(plain));
            var parts = new List<ArraySegment<byte>>();
            for (int left = from.Array(MsgpackReader.Any); left > 0; left--)
            {
                parts.Add(from.Binary());
            }
            from.End();
            return parts;
        }

        /// <summary>Cuts parts of about the original size, so that they stay small on a slow path.</summary>
        private static List<ArraySegment<byte>> Cut(byte[] whole, int largestPart)
        {
            int size = Math.Min(largestPart + SlackBytes, FieldWriter.SplitBytes - ClearBytes);
            var parts = new List<ArraySegment<byte>>();
            int start = 0;
            for (int end = ClearBytes + size; start < whole.Length; end += size)
            {
                parts.Add(new ArraySegment<byte>(whole, start, Math.Min(end, whole.Length) - start));
                start = end;
            }
            return parts;
        }

        /// <summary>Copies a range of the joined parts.</summary>
        private static byte[] Copy(IList<ArraySegment<byte>> parts, int start, int end)
        {
            var copy = new byte[end - start];
            int partAt = 0;
            foreach (var part in parts)
            {
                int from = Math.Max(start, partAt);
                int to = Math.Min(end, partAt + part.Count);
                if (from < to)
                {
                    Buffer.BlockCopy(part.Array, part.Offset + from - partAt, copy, from - start, to - from);
                }
                partAt += part.Count;
            }
            return copy;
        }

        private static void WriteNumber(long value, byte[] to, int start, int end)
        {
            for (int at = end - 1; at >= start; at--)
            {
                to[at] = (byte)value;
                value >>= 8;
            }
        }

        private long ReadNumber(int start, int end)
        {
            long value = 0;
            for (int at = start; at < end; at++)
            {
                value = value << 8 | _clear[at];
            }
            return value;
        }
    }
}
