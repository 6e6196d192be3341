using System;
using System.Collections.Generic;

namespace ZmqAgents.Wire
{
    /// <summary>An entry of a table: a node, its version, and whether it is dead.</summary>
    internal struct VersionEntry
    {
        public NodeId Node;
        public long Version;
        public bool Dead;
    }

    /// <summary>
    /// Reads or writes the fields of a frame in order, so that each frame lists its fields only once.
    /// </summary>
    internal abstract class Fields
    {
        public abstract void Uint(ref long value);

        public abstract void UintOrNil(ref long? value);

        public abstract void Flag(ref bool value);

        public abstract void Text(ref string value);

        public abstract void Agent(ref string value);

        public abstract void AgentOrNil(ref string value);

        public abstract void Node(ref NodeId value);

        public abstract void Digest(ref ulong value);

        public abstract void Context(ref Dictionary<string, string> value);

        public abstract void Uints(ref long[] value);

        public abstract void Agents(ref string[] value);

        public abstract void Nodes(ref NodeId[] value);

        public abstract void Versions(ref VersionEntry[] value, bool withDead);

        public abstract void Payload(ref ArraySegment<byte> value);

        /// <summary>The frame that a LARGE announces.</summary>
        public abstract void Announced(ref Frame value);

        /// <summary>An optional field, as are all that follow it.</summary>
        public abstract void Chain(ref long? value);

        /// <summary>As <see cref="Chain"/>.</summary>
        public abstract void Losses(ref long value);

        /// <summary>The token of an EVENT, which follows two fields that are skipped. It is only read.</summary>
        public virtual void Token(ref string value)
        {
        }

        /// <summary>Throws BAD_FIELD for a received value that its type alone cannot validate.</summary>
        public static void Check(bool isLegal, string rule)
        {
            if (!isLegal)
            {
                throw new ProtocolException(WireCode.BadField, rule);
            }
        }
    }

    internal sealed class FieldWriter : Fields
    {
        /// <summary>Up to this size, copying is cheaper than a separate part, at both ends.</summary>
        public const int InlineBytes = 4096;

        /// <summary>ZMTP's timeout applies to each part, which must arrive in time even on a slow network.</summary>
        public const int SplitBytes = 1 << 18;

        private readonly MsgpackWriter _to;
        private readonly List<ArraySegment<byte>> _parts;
        private int _count;

        /// <summary>Large payloads are added to <paramref name="parts"/>.</summary>
        public FieldWriter(MsgpackWriter to, List<ArraySegment<byte>> parts)
        {
            _to = to;
            _parts = parts;
        }

        public void Write(Frame frame)
        {
            int outer = _count, at = _to.Length;
            _to.Array(0);
            _to.Uint(frame.Kind);
            _count = 1;
            frame.Describe(this);
            _to.SetArray(at, _count);
            _count = outer;
        }

        public override void Uint(ref long value) => Next().Uint(value);

        public override void UintOrNil(ref long? value)
        {
            if (value.HasValue)
            {
                Next().Uint(value.Value);
            }
            else
            {
                Next().Nil();
            }
        }

        public override void Flag(ref bool value) => Next().Flag(value);

        public override void Text(ref string value) => Next().Text(value);

        public override void Agent(ref string value) => Next().Text(value);

        public override void AgentOrNil(ref string value)
        {
            if (value != null)
            {
                Next().Text(value);
            }
            else
            {
                Next().Nil();
            }
        }

        public override void Node(ref NodeId value) => Next().Node(value);

        public override void Digest(ref ulong value)
        {
            var data = new byte[8];
            for (int i = 0; i < 8; i++)
            {
                data[i] = (byte)(value >> (56 - 8 * i));
            }
            Next().Binary(data);
        }

        public override void Context(ref Dictionary<string, string> value)
        {
            if (value == null)
            {
                Next().Nil();
                return;
            }
            Next().Map(value.Count);
            foreach (var pair in value)
            {
                _to.Text(pair.Key);
                _to.Text(pair.Value);
            }
        }

        public override void Uints(ref long[] value)
        {
            Next().Array(value.Length);
            Array.ForEach(value, _to.Uint);
        }

        public override void Agents(ref string[] value)
        {
            Next().Array(value.Length);
            Array.ForEach(value, _to.Text);
        }

        public override void Nodes(ref NodeId[] value)
        {
            Next().Array(value.Length);
            Array.ForEach(value, _to.Node);
        }

        public override void Versions(ref VersionEntry[] value, bool withDead)
        {
            Next().Array(value.Length);
            foreach (var entry in value)
            {
                _to.Array(withDead ? 3 : 2);
                _to.Node(entry.Node);
                _to.Uint(entry.Version);
                if (withDead)
                {
                    _to.Flag(entry.Dead);
                }
            }
        }

        public override void Payload(ref ArraySegment<byte> value)
        {
            if (value.Count <= InlineBytes)
            {
                Next().Binary(value);
                return;
            }
            int before = _parts.Count;
            for (int start = 0; start < value.Count; start += SplitBytes)
            {
                int size = Math.Min(SplitBytes, value.Count - start);
                _parts.Add(new ArraySegment<byte>(value.Array, value.Offset + start, size));
            }
            if (_parts.Count - before == 1)
            {
                Next().Nil();
            }
            else
            {
                Next().Uint(_parts.Count - before);
            }
        }

        public override void Announced(ref Frame value)
        {
            _count++;
            Write(value);
        }

        public override void Chain(ref long? value) => UintOrNil(ref value);

        public override void Losses(ref long value) => Uint(ref value);

        private MsgpackWriter Next()
        {
            _count++;
            return _to;
        }
    }

    internal sealed class FieldReader : Fields
    {
        public const int MaxArrayItems = 8192;
        public const int MaxAgents = 4096;
        public const int MaxNodes = 4096;
        public const int MaxContextItems = 16;
        public const int MaxSplit = 32;

        private readonly MsgpackReader _from;
        private readonly IList<ArraySegment<byte>> _parts;
        private readonly long _largestPayload;
        private int _nextPart = 1;
        private int _left;
        private bool _isAnnounced;

        /// <summary><paramref name="parts"/> are those of the whole message, the header first.</summary>
        public FieldReader(MsgpackReader from, IList<ArraySegment<byte>> parts, long largestPayload)
        {
            _from = from;
            _parts = parts;
            _largestPayload = largestPayload;
        }

        public int UnusedParts => Math.Max(0, _parts.Count - _nextPart);

        public Frame Read()
        {
            int outer = _left;
            _left = _from.Array(MsgpackReader.Any);
            long kind = Next().Integer();
            var frame = Frame.Make(kind);
            if (frame == null || (_isAnnounced && !frame.IsDividable))
            {
                throw new ProtocolException(WireCode.UnknownKind, "no frame of kind " + kind + " can stand there");
            }
            frame.Describe(this);
            for (; _left > 0; _left--)
            {
                _from.Skip();
            }
            _left = outer;
            return frame;
        }

        public override void Uint(ref long value) => value = Next().Uint();

        public override void UintOrNil(ref long? value) => value = Next().Nil() ? (long?)null : _from.Uint();

        public override void Flag(ref bool value) => value = Next().Flag();

        public override void Text(ref string value) => value = Next().Text();

        public override void Agent(ref string value) => value = AgentId(Next().Text());

        public override void AgentOrNil(ref string value) => value = Next().Nil() ? null : AgentId(_from.Text());

        public override void Node(ref NodeId value) => value = Next().Node();

        public override void Digest(ref ulong value)
        {
            var data = Next().Binary(8);
            value = 0;
            for (int i = 0; i < 8; i++)
            {
                value = value << 8 | data.Array[data.Offset + i];
            }
        }

        public override void Context(ref Dictionary<string, string> value)
        {
            value = null;
            if (Next().Nil())
            {
                return;
            }
            value = new Dictionary<string, string>();
            for (int count = _from.Map(MaxContextItems); count > 0; count--)
            {
                string name = _from.Text();
                value[name] = _from.Text();
            }
        }

        public override void Uints(ref long[] value) => value = List(MaxArrayItems, _from.Uint);

        public override void Agents(ref string[] value) => value = List(MaxAgents, () => AgentId(_from.Text()));

        public override void Nodes(ref NodeId[] value) => value = List(MaxNodes, _from.Node);

        public override void Versions(ref VersionEntry[] value, bool withDead)
        {
            value = List(MaxArrayItems, () =>
            {
                Check(_from.Array(MsgpackReader.Any) == (withDead ? 3 : 2), "an entry has another number of fields");
                var entry = new VersionEntry { Node = _from.Node(), Version = _from.Uint() };
                entry.Dead = !withDead || _from.Flag();
                return entry;
            });
        }

        public override void Payload(ref ArraySegment<byte> value)
        {
            if (Next().NextIsBinary)
            {
                var data = _from.Binary();
                CheckSize(data.Count);
                value = new ArraySegment<byte>(Copy(data)); // the header's buffer is reused
                return;
            }
            long count = _from.Nil() ? 1 : _from.Uint();
            Check(count >= 1 && count <= MaxSplit && !_isAnnounced, "a payload in " + count + " parts");
            if (count > UnusedParts)
            {
                throw new ProtocolException(WireCode.MissingPayload, "a frame asks for a part that is not there");
            }
            value = Join((int)count);
        }

        public override void Announced(ref Frame value)
        {
            Next();
            _isAnnounced = true;
            value = Read();
            _isAnnounced = false;
        }

        public override void Chain(ref long? value)
        {
            if (_left > 0)
            {
                UintOrNil(ref value);
            }
        }

        public override void Losses(ref long value)
        {
            if (_left > 0)
            {
                Uint(ref value);
            }
        }

        public override void Token(ref string value)
        {
            if (_left > 2)
            {
                Next().Skip();
                Next().Skip();
                value = Next().Nil() ? null : _from.Text();
            }
        }

        private MsgpackReader Next()
        {
            Check(_left-- > 0, "a field is missing");
            return _from;
        }

        private T[] List<T>(int most, Func<T> read)
        {
            var items = new T[Next().Array(most)];
            for (int i = 0; i < items.Length; i++)
            {
                items[i] = read();
            }
            return items;
        }

        private ArraySegment<byte> Join(int count)
        {
            int size = 0;
            for (int i = 0; i < count; i++)
            {
                size += _parts[_nextPart + i].Count;
            }
            CheckSize(size);
            if (count == 1)
            {
                return _parts[_nextPart++];
            }
            var joined = new byte[size];
            int at = 0;
            for (; count > 0; count--)
            {
                var part = _parts[_nextPart++];
                Buffer.BlockCopy(part.Array, part.Offset, joined, at, part.Count);
                at += part.Count;
            }
            return new ArraySegment<byte>(joined);
        }

        private void CheckSize(long size)
        {
            if (size > _largestPayload)
            {
                throw new ProtocolException(WireCode.TooLarge, "a payload of " + size + " bytes, over "
                    + _largestPayload);
            }
        }

        private static string AgentId(string text)
        {
            Check(Texts.IsAgentId(text), "an agent id is type/key, at most 1,024 characters");
            return text;
        }

        private static byte[] Copy(ArraySegment<byte> data)
        {
            var copy = new byte[data.Count];
            Buffer.BlockCopy(data.Array, data.Offset, copy, 0, data.Count);
            return copy;
        }
    }
}
