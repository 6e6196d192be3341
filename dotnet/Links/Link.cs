using System;
using System.Collections.Generic;
using System.Linq;
using ZmqAgents.Wire;

namespace ZmqAgents.Links
{
    /// <summary>A queued or unacknowledged data frame, with its sequence number and its weight.</summary>
    internal struct Queued
    {
        public long Number;
        public Frame Frame;
        public long Weight;
    }

    /// <summary>What to do after a HELLO or WELCOME.</summary>
    internal enum HandshakeOutcome
    {
        /// <summary>It belongs to an earlier session.</summary>
        Ignore,

        /// <summary>The peer refers to an earlier session of ours: respond with our own HELLO.</summary>
        SendHello,

        /// <summary>The link is up, and unacknowledged frames will be retransmitted.</summary>
        Adopted,

        /// <summary>The peer has lost the link: reset it, then process the handshake again.</summary>
        ResetFirst,
    }

    /// <summary>
    /// The reliable session with one peer (SPEC.md sections 4 and 5). Until a reset, every data frame arrives once and
    /// in order, whatever the underlying paths lose or duplicate.
    /// </summary>
    internal sealed class Link
    {
        private const int WindowFrames = 1024;
        private const long WindowBytes = 32 << 20;
        private const int BatchFrames = 256;
        private const long BatchBytes = 1 << 18; // UTF-8 may take three bytes a character; a header is at most 1 MiB
        private const int AckFrames = 256;
        private const double AckDelay = 0.02;
        private const double ProbeAfter = 1;
        private const double ProbeMost = 8;

        private readonly NodeId _own;
        private readonly NodeId _peer;

        private Queue<Queued> _queued;
        private Queue<Queued> _unacknowledged;
        private Fragmenter _large;
        private long _nextNumber;
        private long _highestSent;
        private long _inFlight;
        private long _delivered;
        private long _gapToldAt;
        private bool _gap;
        private bool _helloIsOut;
        private long _outlived;
        private int _unacknowledgedIn;
        private double _ackAt;
        private double _probeAt;
        private double _probeWait;
        private long _probeToken;
        private long _probeLast;

        public Link(NodeId own, NodeId peer, long session)
        {
            _own = own;
            _peer = peer;
            Start(session);
        }

        public long Session { get; private set; }

        public long PeerSession { get; private set; }

        /// <summary>Whether data may flow.</summary>
        public bool IsUp { get; private set; }

        /// <summary>A value that changes with every data frame that is sent or received.</summary>
        public long Progress => _nextNumber + _delivered;

        /// <summary>Whether the peer has acknowledged all frames.</summary>
        public bool IsQuiet => _queued.Count == 0 && _unacknowledged.Count == 0 && _large.IsEmpty;

        /// <summary>Whether the window has capacity for another frame.</summary>
        public bool HasRoom => _queued.Count + _unacknowledged.Count < WindowFrames;

        /// <summary>When <see cref="Transmit"/> is next due for a timer.</summary>
        public double Deadline => IsUp ? Math.Min(_ackAt, _probeAt) : double.PositiveInfinity;

        /// <summary>Queues a data frame; returns its sequence number.</summary>
        public long Send(Frame frame, long weight)
        {
            long number = _nextNumber++;
            if (frame.Payload.Count > Fragmenter.WholeBytes && frame.IsDividable)
            {
                weight -= frame.Payload.Count;
                frame = _large.Begin(number, frame, weight);
            }
            _queued.Enqueue(new Queued { Number = number, Frame = frame, Weight = weight });
            return number;
        }

        /// <summary>Stops sending a call's payload, because its CANCEL follows.</summary>
        public void GiveUp(long callId) => _large.GiveUp(callId);

        /// <summary>The messages to send now: data that the window admits, and ACK or PING if due.</summary>
        public List<List<ArraySegment<byte>>> Transmit(double now, bool padsData = false)
        {
            var messages = new List<List<ArraySegment<byte>>>();
            if (!IsUp)
            {
                return messages;
            }
            while (_large.HasPiece)
            {
                var piece = _large.Next(_nextNumber, now);
                Send(piece, piece.Payload.Count);
            }
            for (var batch = TakeBatch(); batch != null; batch = TakeBatch())
            {
                var parts = batch.Encode();
                if (padsData)
                {
                    parts[0] = Wire.Envelope.Pad(parts[0]);
                }
                messages.Add(parts);
            }
            if (messages.Count > 0)
            {
                if (!_gap)
                {
                    Acknowledged();
                }
                if (double.IsPositiveInfinity(_probeAt))
                {
                    _probeAt = now + _probeWait;
                }
            }
            var controls = new List<Frame>();
            if (_ackAt <= now)
            {
                controls.Add(new Ack { Gap = _gap });
                Acknowledged();
            }
            if (_probeAt <= now)
            {
                _probeLast = _highestSent;
                _probeWait = Math.Min(2 * _probeWait, ProbeMost);
                _probeAt = now + _probeWait;
                controls.Add(new Ping { Token = ++_probeToken, Last = _highestSent });
            }
            if (controls.Count > 0)
            {
                messages.Add(Envelope(controls.ToArray()).Encode());
            }
            return messages;
        }

        /// <summary>An envelope of control frames, whose header carries the acknowledgement.</summary>
        public Envelope Envelope(params Frame[] controls) => new Envelope
        {
            Source = _own,
            Destination = _peer,
            Session = Session,
            AckSession = PeerSession,
            Ack = _delivered,
            Frames = new List<Frame>(controls),
        };

        /// <summary>Records that a HELLO is being sent.</summary>
        public void HelloSent() => _helloIsOut = true;

        /// <summary>
        /// On <see cref="HandshakeOutcome.ResetFirst"/>, reset the link, then call this again with known session 0.
        /// </summary>
        public HandshakeOutcome Hello(long session, long knownSession)
        {
            if (knownSession != 0 && knownSession != Session)
            {
                return HandshakeOutcome.SendHello;
            }
            if (session < PeerSession || session == 0)
            {
                return HandshakeOutcome.Ignore;
            }
            if (knownSession == 0 && session <= _outlived && session != PeerSession)
            {
                return HandshakeOutcome.SendHello; // its frames were delivered before the last reset, and may be resent
            }
            if (IsUp && session > PeerSession)
            {
                return HandshakeOutcome.ResetFirst;
            }
            Adopt(session);
            return HandshakeOutcome.Adopted;
        }

        /// <summary>On <see cref="HandshakeOutcome.ResetFirst"/>, reset the link and send HELLO.</summary>
        public HandshakeOutcome Welcome(long session, long knownSession)
        {
            // Whatever its known session, or two ends whose resets have crossed would keep resetting each other.
            if (IsUp && session > PeerSession)
            {
                return HandshakeOutcome.ResetFirst;
            }
            if (knownSession != Session || session == 0 || session < PeerSession
                || (IsUp && !_helloIsOut && session == PeerSession))
            {
                return HandshakeOutcome.Ignore;
            }
            Adopt(session);
            return HandshakeOutcome.Adopted;
        }

        /// <summary>
        /// Ends both directions and starts a new session. Returns the unacknowledged frames: first those that may have
        /// arrived, then those that were certainly never sent.
        /// </summary>
        public Tuple<List<Queued>, List<Queued>> Reset(long session)
        {
            var left = _unacknowledged.Concat(_queued)
                .Where(entry => !(entry.Frame is Large || entry.Frame is Piece))
                .Select(entry => Tuple.Create(entry.Number, entry))
                .Concat(_large.Unfinished()).OrderBy(entry => entry.Item1).ToList();
            long sent = _highestSent;
            _outlived = Math.Max(_outlived, PeerSession);
            Start(session);
            return Tuple.Create(
                left.Where(entry => entry.Item1 <= sent).Select(entry => entry.Item2).ToList(),
                left.Where(entry => entry.Item1 > sent).Select(entry => entry.Item2).ToList());
        }

        /// <summary>
        /// Processes an envelope's header, returns its new data frames, and sets <paramref name="first"/> to the number
        /// of the first. Throws <see cref="ProtocolException"/> if it acknowledges a frame that was never sent.
        /// </summary>
        public IList<Frame> Receive(Envelope envelope, double now, out long first)
        {
            first = _delivered + 1;
            bool isOurs = envelope.AckSession == Session;
            if (isOurs && envelope.Ack > _highestSent)
            {
                throw new ProtocolException(WireCode.BadField, "acknowledges what was never sent");
            }
            if (!IsUp && _helloIsOut && isOurs && envelope.Session != 0)
            {
                Adopt(envelope.Session);
            }
            if (envelope.Session != PeerSession || !IsUp || !isOurs)
            {
                return new Frame[0];
            }
            Take(envelope.Ack, now);
            return envelope.First == 0 ? new Frame[0] : Deliver(envelope.First, envelope.Frames, now);
        }

        /// <summary>Acknowledges without delay, so that the peer can send more.</summary>
        public void AcknowledgeNow(double now) => _ackAt = now;

        /// <summary>Queues the unacknowledged frames again, in order and ahead of new ones.</summary>
        public void Resend()
        {
            _queued = new Queue<Queued>(_unacknowledged.Concat(_queued));
            _unacknowledged.Clear();
            _inFlight = 0;
            _large.PathChanged();
            _probeLast = 0;
            _probeAt = double.PositiveInfinity;
        }

        /// <summary>
        /// Detects a loss: a PONG for our last PING must acknowledge all frames sent before that PING.
        /// </summary>
        public void Pong(long token, long ack)
        {
            if (token == _probeToken && _probeLast > ack)
            {
                Resend();
            }
        }

        private void Start(long session)
        {
            Session = session;
            PeerSession = 0;
            IsUp = false;
            _queued = new Queue<Queued>();
            _unacknowledged = new Queue<Queued>();
            _large = new Fragmenter();
            _nextNumber = 1;
            _highestSent = _inFlight = _delivered = 0;
            _gapToldAt = -1;
            _gap = _helloIsOut = false;
            _unacknowledgedIn = 0;
            _ackAt = _probeAt = double.PositiveInfinity;
            _probeWait = ProbeAfter;
            _probeLast = 0;
        }

        private void Adopt(long session)
        {
            PeerSession = session;
            IsUp = true;
            _helloIsOut = false;
            _probeWait = ProbeAfter;
            Resend();
        }

        private bool Admits(long weight) => _unacknowledged.Count == 0
            || (_unacknowledged.Count < WindowFrames && _inFlight + weight <= WindowBytes);

        private Envelope TakeBatch()
        {
            if (_queued.Count == 0 || !Admits(_queued.Peek().Weight))
            {
                return null;
            }
            var batch = Envelope();
            batch.First = _queued.Peek().Number;
            long bytes = 0, most = _large.IsFlying ? _large.EnvelopeBytes : BatchBytes;
            while (_queued.Count > 0 && batch.Frames.Count < BatchFrames)
            {
                var next = _queued.Peek();
                if ((bytes > 0 && bytes + next.Weight > most) || !Admits(next.Weight))
                {
                    break;
                }
                _queued.Dequeue();
                _unacknowledged.Enqueue(next);
                batch.Frames.Add(next.Frame);
                bytes += next.Weight;
                _inFlight += next.Weight;
                _highestSent = Math.Max(_highestSent, next.Number);
            }
            return batch;
        }

        private void Acknowledged()
        {
            _ackAt = double.PositiveInfinity;
            _unacknowledgedIn = 0;
            _gap = false;
        }

        private void Take(long ack, double now)
        {
            _large.Acknowledged(ack, now);
            while (_queued.Count > 0 && _queued.Peek().Number <= ack)
            {
                _queued.Dequeue(); // queued for retransmission, but since acknowledged
            }
            if (_unacknowledged.Count == 0 || _unacknowledged.Peek().Number > ack)
            {
                return;
            }
            while (_unacknowledged.Count > 0 && _unacknowledged.Peek().Number <= ack)
            {
                _inFlight -= _unacknowledged.Dequeue().Weight;
            }
            _probeWait = ProbeAfter;
            _probeAt = _unacknowledged.Count > 0 ? now + _probeWait : double.PositiveInfinity;
        }

        private IList<Frame> Deliver(long first, List<Frame> frames, double now)
        {
            long known = _delivered + 1 - first;
            if (known < 0) // these will be retransmitted with the missing ones
            {
                if (_gapToldAt != _delivered)
                {
                    _gapToldAt = _delivered;
                    _gap = true;
                    _ackAt = now;
                }
                return new Frame[0];
            }
            if (known > 0)
            {
                int skipped = (int)Math.Min(known, frames.Count);
                frames = frames.GetRange(skipped, frames.Count - skipped);
            }
            _delivered += frames.Count;
            _unacknowledgedIn += Math.Max(frames.Count, 1);
            _ackAt = _unacknowledgedIn >= AckFrames ? now : Math.Min(_ackAt, now + AckDelay);
            return frames;
        }
    }
}
