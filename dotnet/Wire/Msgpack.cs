using System;
using System.Text;

namespace ZmqAgents.Wire
{
    /// <summary>The subset of msgpack that the protocol uses, written in the shortest forms.</summary>
    internal sealed class MsgpackWriter
    {
        private byte[] _data;

        public MsgpackWriter(int capacity = 256)
        {
            _data = new byte[capacity];
        }

        public int Length { get; private set; }

        public byte[] ToArray()
        {
            var result = new byte[Length];
            Buffer.BlockCopy(_data, 0, result, 0, Length);
            return result;
        }

        public void Nil() => Byte(0xc0);

        public void Flag(bool value) => Byte(value ? 0xc3 : 0xc2);

        public void Uint(long value)
        {
            if (value < 0)
            {
                throw new ArgumentOutOfRangeException(nameof(value));
            }
            if (value < 0x80)
            {
                Byte((int)value);
            }
            else if (value <= byte.MaxValue)
            {
                Number(0xcc, value, 1);
            }
            else if (value <= ushort.MaxValue)
            {
                Number(0xcd, value, 2);
            }
            else if (value <= uint.MaxValue)
            {
                Number(0xce, value, 4);
            }
            else
            {
                Number(0xcf, value, 8);
            }
        }

        public void Text(string value)
        {
            int size = Encoding.UTF8.GetByteCount(value); // encodes a lone surrogate as a question mark
            if (size < 32)
            {
                Byte(0xa0 | size);
            }
            else if (size <= byte.MaxValue)
            {
                Number(0xd9, size, 1);
            }
            else
            {
                Length16Or32(0xda, size);
            }
            Reserve(size);
            Length += Encoding.UTF8.GetBytes(value, 0, value.Length, _data, Length);
        }

        public void Binary(ArraySegment<byte> value)
        {
            if (value.Count <= byte.MaxValue)
            {
                Number(0xc4, value.Count, 1);
            }
            else
            {
                Length16Or32(0xc5, value.Count);
            }
            Raw(value);
        }

        public void Binary(byte[] value) => Binary(new ArraySegment<byte>(value));

        public void Node(NodeId value)
        {
            Number(0xc4, NodeId.Size, 1);
            Reserve(NodeId.Size);
            value.CopyTo(_data, Length);
            Length += NodeId.Size;
        }

        public void Array(int count)
        {
            if (count < 16)
            {
                Byte(0x90 | count);
            }
            else
            {
                Length16Or32(0xdc, count);
            }
        }

        public void Map(int count)
        {
            if (count < 16)
            {
                Byte(0x80 | count);
            }
            else
            {
                Length16Or32(0xde, count);
            }
        }

        /// <summary>Writes values that are already encoded.</summary>
        public void Raw(ArraySegment<byte> encoded)
        {
            Reserve(encoded.Count);
            if (encoded.Count > 0)
            {
                Buffer.BlockCopy(encoded.Array, encoded.Offset, _data, Length, encoded.Count);
                Length += encoded.Count;
            }
        }

        /// <summary>
        /// Patches the length of an array that was started at that offset with fewer than 16 elements.
        /// </summary>
        public void SetArray(int at, int count)
        {
            _data[at] = (byte)(0x90 | count);
        }

        private void Length16Or32(int head, int size)
        {
            if (size <= ushort.MaxValue)
            {
                Number(head, size, 2);
            }
            else
            {
                Number(head + 1, size, 4);
            }
        }

        private void Number(int head, long value, int bytes)
        {
            Reserve(1 + bytes);
            _data[Length++] = (byte)head;
            for (int shift = 8 * (bytes - 1); shift >= 0; shift -= 8)
            {
                _data[Length++] = (byte)(value >> shift);
            }
        }

        private void Byte(int value)
        {
            Reserve(1);
            _data[Length++] = (byte)value;
        }

        private void Reserve(int more)
        {
            if (Length + more > _data.Length)
            {
                System.Array.Resize(ref _data, Math.Max(2 * _data.Length, Length + more));
            }
        }
    }

    /// <summary>Reads untrusted msgpack. Throws <see cref="ProtocolException"/> for invalid input.</summary>
    internal sealed class MsgpackReader
    {
        /// <summary>Accepts any number of elements.</summary>
        public const int Any = int.MaxValue;

        private const int MaxDepth = 64;

        private readonly byte[] _data;
        private readonly int _end;
        private int _at;

        public MsgpackReader(ArraySegment<byte> data)
        {
            _data = data.Array;
            _at = data.Offset;
            _end = data.Offset + data.Count;
        }

        public int At => _at;

        public bool NextIsNil => Peek() == 0xc0;

        public bool NextIsArray => (Peek() & 0xf0) == 0x90 || Peek() == 0xdc || Peek() == 0xdd;

        public bool NextIsBinary => Peek() >= 0xc4 && Peek() <= 0xc6;

        /// <summary>The bytes from an earlier <see cref="At"/> to here.</summary>
        public ArraySegment<byte> Since(int at) => new ArraySegment<byte>(_data, at, _at - at);

        public void End()
        {
            if (_at != _end)
            {
                throw new ProtocolException(WireCode.Malformed, (_end - _at) + " bytes too many");
            }
        }

        /// <summary>Reads nil if there is one.</summary>
        public bool Nil()
        {
            if (!NextIsNil)
            {
                return false;
            }
            _at++;
            return true;
        }

        public bool Flag()
        {
            int head = Byte();
            if (head != 0xc2 && head != 0xc3)
            {
                throw Unexpected("true or false", head);
            }
            return head == 0xc3;
        }

        public long Uint()
        {
            long value = Integer();
            if (value < 0)
            {
                throw new ProtocolException(WireCode.BadField, "a number below 0 or over 2^63 - 1");
            }
            return value;
        }

        /// <summary>Reads any integer. Those over 2^63 - 1 become negative, since no field accepts either.</summary>
        public long Integer()
        {
            int head = Byte();
            if (head < 0x80)
            {
                return head;
            }
            if (head >= 0xe0)
            {
                return (sbyte)head;
            }
            switch (head)
            {
                case 0xcc: return Number(1);
                case 0xcd: return Number(2);
                case 0xce: return Number(4);
                case 0xcf: return Number(8);
                case 0xd0: return (sbyte)Number(1);
                case 0xd1: return (short)Number(2);
                case 0xd2: return (int)Number(4);
                case 0xd3: return Number(8);
                default: throw Unexpected("a number", head);
            }
        }

        public string Text()
        {
            int head = Byte();
            long size;
            if ((head & 0xe0) == 0xa0)
            {
                size = head & 0x1f;
            }
            else if (head >= 0xd9 && head <= 0xdb)
            {
                size = Number(1 << (head - 0xd9));
            }
            else
            {
                throw Unexpected("text", head);
            }
            int start = Take(size);
            try
            {
                return Texts.Utf8.GetString(_data, start, (int)size);
            }
            catch (DecoderFallbackException)
            {
                throw new ProtocolException(WireCode.Malformed, "text that is not UTF-8");
            }
        }

        /// <summary>Reads bytes without copying them.</summary>
        public ArraySegment<byte> Binary()
        {
            int head = Byte();
            if (head < 0xc4 || head > 0xc6)
            {
                throw Unexpected("bytes", head);
            }
            long size = Number(1 << (head - 0xc4));
            return new ArraySegment<byte>(_data, Take(size), (int)size);
        }

        /// <summary>Reads bytes of exactly that size.</summary>
        public ArraySegment<byte> Binary(int size)
        {
            var value = Binary();
            if (value.Count != size)
            {
                throw new ProtocolException(WireCode.BadField, value.Count + " bytes instead of " + size);
            }
            return value;
        }

        /// <summary>Reads a node id, without checking that it is valid.</summary>
        public NodeId AnyId()
        {
            var value = Binary(NodeId.Size);
            return new NodeId(value.Array, value.Offset);
        }

        public NodeId Node()
        {
            var id = AnyId();
            if (!id.IsNode)
            {
                throw new ProtocolException(WireCode.BadField, "the first byte of a node id is not zero");
            }
            return id;
        }

        public int Array(int most) => Length("an array", 0x90, 0xdc, most);

        public int Map(int most) => Length("a map", 0x80, 0xde, most);

        /// <summary>Skips one value of any type.</summary>
        public void Skip(int depth = 0)
        {
            if (depth > MaxDepth)
            {
                throw new ProtocolException(WireCode.TooLarge, "nested too deep");
            }
            int head = Peek();
            if ((head & 0xf0) == 0x90 || head == 0xdc || head == 0xdd)
            {
                SkipAll(Array(Any), depth);
            }
            else if ((head & 0xf0) == 0x80 || head == 0xde || head == 0xdf)
            {
                SkipAll(2L * Map(Any), depth);
            }
            else if ((head & 0xe0) == 0xa0 || (head >= 0xd9 && head <= 0xdb))
            {
                Text();
            }
            else
            {
                SkipSimple(Byte());
            }
        }

        private void SkipAll(long count, int depth)
        {
            for (long i = 0; i < count; i++)
            {
                Skip(depth + 1);
            }
        }

        private void SkipSimple(int head)
        {
            if (head == 0xc1)
            {
                throw new ProtocolException(WireCode.Malformed, "a byte that msgpack never uses");
            }
            if (head >= 0xc4 && head <= 0xc6)
            {
                Take(Number(1 << (head - 0xc4)));
            }
            else if (head >= 0xc7 && head <= 0xc9)
            {
                Take(Number(1 << (head - 0xc7)) + 1);
            }
            else if (head == 0xca || head == 0xcb)
            {
                Take(head == 0xca ? 4 : 8);
            }
            else if (head >= 0xcc && head <= 0xd3)
            {
                Take(1 << ((head - 0xcc) & 3));
            }
            else if (head >= 0xd4 && head <= 0xd8)
            {
                Take((1 << (head - 0xd4)) + 1);
            }
        }

        private int Length(string what, int head4, int head16, int most)
        {
            int head = Byte();
            long count;
            if ((head & 0xf0) == head4)
            {
                count = head & 0x0f;
            }
            else if (head == head16 || head == head16 + 1)
            {
                count = Number(head == head16 ? 2 : 4);
            }
            else
            {
                throw Unexpected(what, head);
            }
            if (most != Any && count > most)
            {
                throw new ProtocolException(WireCode.TooLarge, what + " of " + count + ", over " + most);
            }
            if (count > _end - _at)
            {
                throw CutOff();
            }
            return (int)count;
        }

        private long Number(int bytes)
        {
            int start = Take(bytes);
            long value = 0;
            for (int i = 0; i < bytes; i++)
            {
                value = value << 8 | _data[start + i];
            }
            return value;
        }

        private int Take(long size)
        {
            if (size > _end - _at)
            {
                throw CutOff();
            }
            int start = _at;
            _at += (int)size;
            return start;
        }

        private int Peek()
        {
            if (_at >= _end)
            {
                throw CutOff();
            }
            return _data[_at];
        }

        private int Byte()
        {
            int value = Peek();
            _at++;
            return value;
        }

        private static ProtocolException CutOff() => new ProtocolException(WireCode.Malformed, "cut off");

        private static ProtocolException Unexpected(string wanted, int head) => new ProtocolException(
            head == 0xc1 ? WireCode.Malformed : WireCode.BadField, "expected " + wanted + ", got 0x"
            + head.ToString("x2"));
    }
}
