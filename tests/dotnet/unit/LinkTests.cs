using System;
using System.Collections.Generic;
using System.Linq;
using ZmqAgents.Links;
using ZmqAgents.Wire;

namespace ZmqAgents.Tests
{
    /// <summary>Two links over a path that loses envelopes, as a connection that breaks does.</summary>
    internal static class LinkTests
    {
        private const int Count = 200;

        public static void FramesArriveOnceAndInOrderDespiteLosses()
        {
            for (int seed = 0; seed < 5; seed++)
            {
                var random = new Random(seed);
                var a = new End();
                var b = new End();
                a.Meet(b);
                b.Meet(a);
                a.Link.HelloSent();
                b.Link.Hello(a.Link.Session, 0);
                a.Link.Welcome(b.Link.Session, a.Link.Session);
                int sent = 0;
                for (double now = 0; now < 200 && (sent < Count || !a.Link.IsQuiet || !b.Link.IsQuiet); now += 0.05)
                {
                    for (int i = random.Next(20); i > 0 && sent < Count; i--)
                    {
                        int size = random.Next(50) == 0 ? 1500000 : random.Next(6000);
                        a.Send(sent, size);
                        b.Send(sent++, size);
                    }
                    double loss = now < 100 ? 0.2 : 0;
                    a.Pass(b, now, random, loss);
                    b.Pass(a, now, random, loss);
                }
                Expect.Equal(Count, a.Got.Count, "seed " + seed);
                Expect.Equal(true, a.Got.OrderBy(id => id)
                    .SequenceEqual(Enumerable.Range(0, Count).Select(id => (long)id)), "seed " + seed);
                Expect.Equal(Count, b.Got.Distinct().Count(), "seed " + seed);
                Expect.Equal(true, a.SmallInOrder() && b.SmallInOrder(), "in order, seed " + seed);
            }
        }

        public static void ResetReportsUnsentFrames()
        {
            var link = new Link(NodeId.Make(0), NodeId.Make(0), 1);
            link.HelloSent();
            link.Welcome(7, 1);
            link.Send(new Cancel { CallId = 1 }, 1);
            link.Transmit(0);
            link.Send(new Cancel { CallId = 2 }, 1);

            var left = link.Reset(2);

            Expect.Equal(1L, ((Cancel)left.Item1.Single().Frame).CallId);
            Expect.Equal(2L, ((Cancel)left.Item2.Single().Frame).CallId);
        }

        public static void GreetingOfAnEarlierSessionIsNotAdopted()
        {
            var link = new Link(NodeId.Make(0), NodeId.Make(0), 1);
            Expect.Equal(HandshakeOutcome.Adopted, link.Hello(5, 0));
            Expect.Equal(HandshakeOutcome.Ignore, link.Hello(4, 0));
            Expect.Equal(HandshakeOutcome.ResetFirst, link.Hello(6, 0));
            link.Reset(2);
            Expect.Equal(HandshakeOutcome.SendHello, link.Hello(5, 0));
            Expect.Equal(HandshakeOutcome.SendHello, link.Hello(6, 1));
            Expect.Equal(HandshakeOutcome.Adopted, link.Hello(6, 2));
        }

        public static void WelcomeOfANewerSessionResetsWhateverItsKnownSession()
        {
            var link = new Link(NodeId.Make(0), NodeId.Make(0), 2);
            link.Hello(5, 0);
            Expect.Equal(HandshakeOutcome.Ignore, link.Welcome(5, 1));
            Expect.Equal(HandshakeOutcome.ResetFirst, link.Welcome(6, 1));
        }

        private sealed class End
        {
            private readonly NodeId _id = NodeId.Make(0);
            private readonly Reassembler _incoming = new Reassembler();
            private readonly HashSet<long> _large = new HashSet<long>();
            private readonly List<Pong> _pongs = new List<Pong>();

            public Link Link { get; private set; }

            public List<long> Got { get; } = new List<long>();

            public void Meet(End other) => Link = new Link(_id, other._id, 1);

            public void Send(long id, int size) =>
                Link.Send(new Reply { CallId = id, Payload = new ArraySegment<byte>(new byte[size]) }, 256 + size);

            /// <summary>Transmits the pending envelopes, each of which either arrives or is lost.</summary>
            public void Pass(End other, double now, Random random, double loss)
            {
                var messages = _pongs.ConvertAll(pong => Link.Envelope(pong).Encode());
                _pongs.Clear();
                messages.AddRange(Link.Transmit(now));
                foreach (var parts in messages)
                {
                    if (random.NextDouble() >= loss)
                    {
                        other.Take(Envelope.Decode(parts), now);
                    }
                }
            }

            /// <summary>Whether the small frames arrived in order; large ones may be late.</summary>
            public bool SmallInOrder()
            {
                var small = Got.Where(id => !_large.Contains(id)).ToList();
                return small.SequenceEqual(small.OrderBy(id => id));
            }

            private void Take(Envelope envelope, double now)
            {
                long number;
                foreach (var frame in Link.Receive(envelope, now, out number))
                {
                    var whole = frame is Piece ? _incoming.Take((Piece)frame)?.Frame : frame;
                    if (frame is Large)
                    {
                        _incoming.Announce(number, (Large)frame, now);
                    }
                    else if (whole != null)
                    {
                        Got.Add(((Reply)whole).CallId);
                        if (frame is Piece)
                        {
                            _large.Add(((Reply)whole).CallId);
                        }
                    }
                    number++;
                }
                foreach (var frame in envelope.Frames)
                {
                    if (frame is Ack && ((Ack)frame).Gap)
                    {
                        Link.Resend();
                    }
                    if (frame is Ping)
                    {
                        _pongs.Add(new Pong { Token = ((Ping)frame).Token });
                    }
                    if (frame is Pong)
                    {
                        Link.Pong(((Pong)frame).Token, envelope.Ack);
                    }
                }
            }
        }
    }
}
