using System;
using System.Collections.Generic;
using ZmqAgents.Links;
using ZmqAgents.Transport;
using ZmqAgents.Wire;

namespace ZmqAgents.Nodes
{
    /// <summary>Validates incoming envelopes, identifies their sender, and routes their frames.</summary>
    internal sealed class Receiving
    {
        private readonly Node _node;
        private readonly Unsealing _unsealing;

        public Receiving(Node node)
        {
            _node = node;
            _unsealing = new Unsealing(node);
        }

        /// <summary>Handles a message from one of our connections, or from the ROUTER with that routing id.</summary>
        public void Message(Connection by, NodeId from, List<ArraySegment<byte>> parts)
        {
            if (by != null && by.IsSealed)
            {
                parts = _unsealing.Take(by, parts);
                if (parts == null)
                {
                    return;
                }
            }
            Envelope envelope = null;
            try
            {
                envelope = Envelope.Decode(parts);
                Fields.Check(by != null
                    || from == envelope.Source, "the source is not the routing id of the connection");
                Accept(by, envelope);
            }
            catch (ProtocolException error)
            {
                Strayed(by, envelope, from, error);
            }
        }

        private void Accept(Connection by, Envelope envelope)
        {
            if (envelope.Destination != _node.Id)
            {
                Misdirected(by, envelope);
                return;
            }
            if (by != null && _node.Forwarders.Takes(by, envelope))
            {
                return;
            }
            var peer = _node.Peers.Find(envelope.Source) ?? Stranger(by, envelope);
            if (peer == null)
            {
                return;
            }
            _node.WrongClocks.Heard(peer);
            if (by == null && !peer.IsAccepted)
            {
                bool hadPath = peer.HasPath;
                peer.IsAccepted = true;
                _node.Peers.PathChanged(peer, isNew: !hadPath && !(envelope.Frames[0] is Hello));
            }
            var first = envelope.Frames[0];
            bool hasHandshake = first is Hello || first is Welcome || first is Bye;
            var link = peer.Link;
            bool wasUp = link.IsUp;
            if (!wasUp && envelope.Session != 0 && !hasHandshake && _node.Table.Find(peer.Id) == null)
            {
                AnswerPing(by, envelope);
                return;  // the handshake with its record was lost, and will be repeated
            }
            long number;
            var fresh = link.Receive(envelope, _node.Now, out number);
            _node.Peers.Touch(peer);
            CheckHandshake(peer, envelope, wasUp, hasHandshake);
            if (envelope.First > 0)
            {
                foreach (var frame in fresh)
                {
                    _node.Traffic.Receive(peer, number++, frame);
                }
                return;
            }
            foreach (var frame in envelope.Frames)
            {
                Control(peer, by, envelope, frame);
            }
        }

        /// <summary>Sends HELLO to the peer if the two ends disagree about the link's state.</summary>
        private void CheckHandshake(Peer peer, Envelope envelope, bool wasUp, bool hasHandshake)
        {
            var link = peer.Link;
            if (link.IsUp && !wasUp)  // it counted as a WELCOME
            {
                _node.Peers.StopHellos(peer);
                LinkUp(peer);
            }
            else if (peer.HelloTimer != null || !peer.HasPath)
            {
                return;
            }
            else if (!link.IsUp && envelope.First > 0)
            {
                _node.Peers.SendHello(peer, forget: true);
            }
            else if (link.IsUp && envelope.Session > link.PeerSession && !hasHandshake)
            {
                _node.Peers.SendHello(peer);
            }
        }

        /// <summary>Starts to use a link that a handshake has brought up, or moved to another path.</summary>
        private void LinkUp(Peer peer)
        {
            peer.Timing.Restart();
            _node.Sync.LinkUp(peer);
        }

        private void Control(Peer peer, Connection by, Envelope envelope, Frame frame)
        {
            if (frame is Hello)
            {
                Hello(peer, by, envelope, (Hello)frame);
            }
            else if (frame is Welcome)
            {
                Welcome(peer, envelope, (Welcome)frame);
            }
            else if (frame is Ack)
            {
                if (((Ack)frame).Gap && envelope.AckSession == peer.Link.Session)
                {
                    peer.Link.Resend();
                }
            }
            else if (frame is Ping)
            {
                _node.Peers.Direct(peer, by, new Pong { Token = ((Ping)frame).Token });
            }
            else if (frame is Pong)
            {
                _node.Dialling.Answered(by, peer.Id);
                peer.Timing.Answered(((Pong)frame).Token);
                if (envelope.AckSession == peer.Link.Session)
                {
                    peer.Link.Pong(((Pong)frame).Token, envelope.Ack);
                }
            }
            else if (frame is Bye)
            {
                Bye(peer, by, envelope, (Bye)frame);
            }
            else
            {
                _node.Sync.Control(peer, frame);
            }
        }

        private void Hello(Peer peer, Connection by, Envelope envelope, Hello frame)
        {
            Check(peer, by, frame);
            _node.Sync.Introduced(peer.Id, frame.Payload);
            if (_node.Forwarders.Owns(by))
            {
                peer.IsAccepted = false;  // it would have used its own connection to our ROUTER
            }
            var outcome = peer.Link.Hello(envelope.Session, frame.KnownSession);
            if (outcome == HandshakeOutcome.ResetFirst)
            {
                _node.Peers.Reset(peer);
                outcome = peer.Link.Hello(envelope.Session, 0);
            }
            if (outcome == HandshakeOutcome.SendHello)
            {
                _node.Peers.SendHello(peer, forget: true);
            }
            if (outcome != HandshakeOutcome.Adopted)
            {
                return;
            }
            _node.Peers.StopHellos(peer);
            peer.ToldVersion = _node.Own.Version;
            _node.Peers.Direct(peer, by, new Welcome
            {
                Version = Math.Min(frame.Highest, _node.Own.HighestProtocol),
                Cluster = _node.Own.Cluster,
                KnownSession = peer.Link.PeerSession,
                Payload = _node.OwnEncoded,
            });
            LinkUp(peer);
        }

        private void Check(Peer peer, Connection by, Hello frame)
        {
            var own = _node.Own;
            if (frame.Cluster != own.Cluster)
            {
                Refuse(peer, by, WireCode.WrongCluster,
                    $"cluster '{own.Cluster}' does not admit cluster '{frame.Cluster}'");
            }
            if (Math.Min(frame.Highest, own.HighestProtocol) < Math.Max(frame.Lowest, own.LowestProtocol))
            {
                Refuse(peer, by, WireCode.VersionMismatch,
                    $"protocol versions {own.LowestProtocol} to {own.HighestProtocol} here "
                    + $"do not meet {frame.Lowest} to {frame.Highest} there; upgrade the older side");
            }
        }

        private void Refuse(Peer peer, Connection by, WireCode code, string text)
        {
            _node.Peers.Direct(peer, by, new Bye { Code = (long)code, Text = text });
            throw new ProtocolException(code, text);
        }

        private void Welcome(Peer peer, Envelope envelope, Welcome frame)
        {
            _node.Sync.Introduced(peer.Id, frame.Payload);
            var outcome = peer.Link.Welcome(envelope.Session, frame.KnownSession);
            if (outcome == HandshakeOutcome.ResetFirst)
            {
                _node.Peers.Reset(peer);
                _node.Peers.SendHello(peer);
            }
            if (outcome == HandshakeOutcome.Adopted)
            {
                _node.Peers.StopHellos(peer);
                LinkUp(peer);
            }
        }

        private void Bye(Peer peer, Connection by, Envelope envelope, Bye frame)
        {
            var code = (WireCode)frame.Code;
            if (code == WireCode.WrongNode)
            {
                _node.Dialling.WrongNode(by);
                return;
            }
            bool isOfAnotherLife = envelope.AckSession != 0 && envelope.AckSession != peer.Link.Session;
            if ((peer.Link.IsUp && envelope.Session != peer.Link.PeerSession) || (frame.Code != 0 && isOfAnotherLife))
            {
                return;
            }
            var record = _node.Table.Find(peer.Id);
            if (code == WireCode.Left)
            {
                _node.Peers.Forget(peer, saidBye: true);
                if (record != null)
                {
                    _node.Table.MarkGone(peer.Id, record.Version, _node.Now);
                }
                return;
            }
            _node.Report("bye " + peer.Id, $"{_node.Sync.LabelOf(peer.Id)} refuses this process: {frame.Text}");
            bool isFinal = code == WireCode.VersionMismatch || code == WireCode.WrongCluster;
            if (isFinal && record == null)
            {
                _node.Forwarders.Shun(peer.Id);
                _node.Peers.Forget(peer);
                return;
            }
            _node.Peers.Reset(peer, saidBye: !isFinal);
            if (!isFinal)
            {
                _node.Peers.SendHelloLater(peer);
            }
        }

        /// <summary>Handles an envelope for another node, or for the wildcard id.</summary>
        private void Misdirected(Connection by, Envelope envelope)
        {
            var first = envelope.Frames[0];
            if (first is Bye)
            {
                if (by != null && envelope.Destination.IsAnyone)
                {
                    _node.Forwarders.Takes(by, envelope);
                }
                return;
            }
            if (envelope.Destination.IsAnyone && first is Ping)
            {
                AnswerPing(by, envelope);
                return;
            }
            bool isForwarders = envelope.Destination.IsAnyone;
            var code = isForwarders ? WireCode.IllegalNow : WireCode.WrongNode;
            string text = isForwarders ? "this is a node, not a forwarder" : "another process has this endpoint now";
            Answer(by, envelope.Source, new Bye { Code = (long)code, Text = text });
        }

        /// <summary>Responds to a PING without a link. Its sender may be timing the path, or testing a clock.</summary>
        private void AnswerPing(Connection by, Envelope envelope)
        {
            var ping = envelope.Frames[0] as Ping;
            if (ping != null)
            {
                Answer(by, envelope.Source, new Pong { Token = ping.Token });
            }
        }

        private void Answer(Connection by, NodeId to, Frame frame)
        {
            var envelope = new Envelope { Source = _node.Id, Destination = to, Frames = { frame } };
            _node.Sockets.Send(by, to, envelope.Encode());
        }

        /// <summary>
        /// Handles an unidentified sender. Returns its new peer, or null if nothing remains to be done.
        /// </summary>
        private Peer Stranger(Connection by, Envelope envelope)
        {
            var first = envelope.Frames[0];
            if (first is Hello)
            {
                return _node.Peers.Get(envelope.Source);
            }
            if (first is Pong)
            {
                _node.Dialling.Answered(by, envelope.Source);
                return null;
            }
            if (first is Bye)
            {
                if (((Bye)first).Code == (long)WireCode.WrongNode)
                {
                    _node.Dialling.WrongNode(by);
                }
                return null;
            }
            AnswerPing(by, envelope);
            if (_node.Table.Find(envelope.Source) == null)
            {
                if (first is Ping) // it has our record from a third member, and we don't have its own yet
                {
                    return null;
                }
                throw new ProtocolException(WireCode.IllegalNow, "a stranger starts with HELLO");
            }
            var peer = _node.Peers.Get(envelope.Source);
            peer.IsAccepted = by == null;
            _node.Peers.SendHello(peer, forget: true);
            return null;
        }

        /// <summary>Drops and reports invalid input, and ends the link of the peer that sent it.</summary>
        private void Strayed(Connection by, Envelope envelope, NodeId from, ProtocolException error)
        {
            var author = envelope != null ? envelope.Source : by == null ? from : _node.Dialling.NodeAt(by);
            _node.Report("stray "
                + author, $"a message of {_node.Sync.LabelOf(author)} is dropped: {error.Message} ({error.Code})");
            var peer = _node.Peers.Find(author);
            if (peer == null)
            {
                return;
            }
            if (peer.Link.IsUp)
            {
                if (peer.HasPath)
                {
                    _node.Peers.Direct(peer, peer.Path, new Bye { Code = (long)error.Code, Text = error.Message });
                }
                _node.Peers.Reset(peer);
                _node.Peers.SendHelloLater(peer);
            }
            else if (_node.Table.Find(author) == null)
            {
                _node.Forwarders.Shun(author);
                _node.Peers.Forget(peer);
            }
        }
    }
}
