using System;
using System.Collections.Generic;
using System.Linq;
using ZmqAgents.Wire;

namespace ZmqAgents.Links
{
    /// <summary>
    /// Fragments the large payloads of one link into PIECEs, so that small frames can be interleaved (SPEC.md section
    /// 5.1).
    /// </summary>
    internal sealed class Fragmenter
    {
        public const int WholeBytes = 5 << 18;
        public const int LeastPieceBytes = 1 << 16;
        public const int MostPieceBytes = 1 << 18;
        public const long SharedBytes = 256L << 20;

        private readonly Dictionary<long, Outgoing> _frames = new Dictionary<long, Outgoing>();
        private readonly LinkedList<Outgoing> _waiting = new LinkedList<Outgoing>();
        private readonly LinkedList<Outgoing> _sharing = new LinkedList<Outgoing>();
        private readonly Queue<Flying> _flying = new Queue<Flying>();
        private Pace _pace = new Pace();
        private long _sharedBytes;
        private long _flyingBytes;

        public bool IsEmpty => _frames.Count == 0 && _flying.Count == 0;

        public bool IsFlying => _flying.Count > 0;

        /// <summary>An envelope is delivered only as a whole, so it holds few fragments.</summary>
        public long EnvelopeBytes => Math.Min(2 * _pace.PieceBytes, _pace.WindowBytes / Pace.RoundPieces);

        /// <summary>Whether a fragment may be sent now.</summary>
        public bool HasPiece => (_sharing.Count > 0 || _waiting.Count > 0)
            && (_flyingBytes == 0 || _flyingBytes + _pace.PieceBytes <= _pace.WindowBytes);

        /// <summary>The LARGE to send instead of the frame.</summary>
        public Large Begin(long number, Frame frame, long weight)
        {
            var outgoing = new Outgoing { Number = number, Frame = frame, Payload = frame.Payload, Weight = weight };
            _frames.Add(number, outgoing);
            _waiting.AddLast(outgoing);
            frame = frame.WithoutPayload();
            return new Large { SizeBytes = outgoing.Payload.Count, Frame = frame };
        }

        public Piece Next(long number, double now)
        {
            while (_waiting.Count > 0
                && (_sharing.Count == 0 || _sharedBytes + _waiting.First.Value.Payload.Count <= SharedBytes))
            {
                _sharing.AddLast(_waiting.First.Value);
                _sharedBytes += _waiting.First.Value.Payload.Count;
                _waiting.RemoveFirst();
            }
            var outgoing = _sharing.First.Value;
            _sharing.RemoveFirst();
            var payload = outgoing.Payload;
            int size = Math.Min(_pace.PieceBytes, payload.Count - outgoing.Sent);
            var part = new ArraySegment<byte>(payload.Array, payload.Offset + outgoing.Sent, size);
            outgoing.Sent += size;
            if (outgoing.Sent == payload.Count)
            {
                outgoing.Last = number;
                _sharedBytes -= payload.Count;
            }
            else
            {
                _sharing.AddLast(outgoing); // round robin
            }
            _flying.Enqueue(new Flying { Number = number, Size = size, SentAt = now, Of = outgoing });
            _flyingBytes += size;
            return new Piece { Number = outgoing.Number, Payload = part };
        }

        public void Acknowledged(long ack, double now)
        {
            long lastSent = _flying.Count > 0 ? _flying.Last().Number : 0;
            while (_flying.Count > 0 && _flying.Peek().Number <= ack)
            {
                var piece = _flying.Dequeue();
                _pace.Acknowledged(piece.Number, now - piece.SentAt, _flyingBytes, lastSent);
                _flyingBytes -= piece.Size;
                if (piece.Of.Last == piece.Number)
                {
                    _frames.Remove(piece.Of.Number);
                }
            }
        }

        /// <summary>Discards the measurements, which describe the old path.</summary>
        public void PathChanged() => _pace = new Pace();

        public void GiveUp(long callId)
        {
            foreach (var outgoing in _frames.Values.Where(one => one.Last == 0 && one.CallId == callId).ToList())
            {
                _frames.Remove(outgoing.Number);
                if (!_waiting.Remove(outgoing))
                {
                    _sharing.Remove(outgoing);
                    _sharedBytes -= outgoing.Payload.Count;
                }
            }
        }

        /// <summary>
        /// The frames, each with the number of its last fragment, or the maximum if that was never sent.
        /// </summary>
        public IEnumerable<Tuple<long, Queued>> Unfinished() => _frames.Values.Select(one => Tuple.Create(
            one.Last == 0 ? long.MaxValue : one.Last, new Queued
            {
                Number = one.Number, Frame = one.Frame, Weight = one.Weight,
            }));

        private sealed class Outgoing
        {
            public long Number;
            public Frame Frame;
            public ArraySegment<byte> Payload;
            public long Weight;
            public int Sent;

            /// <summary>The number of the last fragment; 0 until that is sent.</summary>
            public long Last;

            public long CallId => (Frame as CallFrame)?.CallId ?? -1;
        }

        private struct Flying
        {
            public long Number;
            public int Size;
            public double SentAt;
            public Outgoing Of;
        }
    }

    /// <summary>
    /// Limits the bytes of PIECEs in flight to what the path carries in its minimum round-trip time plus 20 ms,
    /// measured once per flight of fragments (as in TCP Vegas and LEDBAT, RFC 6817).
    /// </summary>
    internal sealed class Pace
    {
        public const int RoundPieces = 4;

        private const double QueueSeconds = 0.02;
        private const long MostBytes = 8 << 20;

        private double _shortest = double.PositiveInfinity;
        private double _least = double.PositiveInfinity;
        private long _roundBytes;
        private long _roundEnds;

        public Pace()
        {
            SetWindow(RoundPieces * Fragmenter.LeastPieceBytes);
        }

        public int PieceBytes { get; private set; }

        public long WindowBytes { get; private set; }

        public void Acknowledged(long number, double took, long flyingBytes, long lastSent)
        {
            _roundBytes = Math.Max(_roundBytes, flyingBytes);
            _least = Math.Min(_least, Math.Max(took, 1e-6));
            if (number < _roundEnds)
            {
                return;
            }
            _shortest = Math.Min(_shortest, _least);
            bool isFree = _least - _shortest < QueueSeconds / 2;
            SetWindow((long)(_roundBytes * (isFree ? 2 : (_shortest + QueueSeconds) / _least)));
            _roundEnds = lastSent;
            _roundBytes = 0;
            _least = double.PositiveInfinity;
        }

        private void SetWindow(long bytes)
        {
            PieceBytes =
                (int)Math.Min(Math.Max(bytes / RoundPieces, Fragmenter.LeastPieceBytes), Fragmenter.MostPieceBytes);
            WindowBytes = Math.Min(Math.Max(bytes, RoundPieces * (long)PieceBytes), MostBytes);
        }
    }
}
