using System;
using System.Collections.Generic;
using System.Linq;
using ZmqAgents.Links;
using ZmqAgents.Transport;
using ZmqAgents.Wire;

namespace ZmqAgents.Nodes
{
    /// <summary>Sends HELLO to peers, and transmits the frames of their links (SPEC.md section 4).</summary>
    internal sealed class Peers
    {
        private const double HelloAgain = 0.5;
        private const double HelloAgainMost = 8;

        private readonly Node _node;
        private readonly Dictionary<NodeId, Peer> _peers = new Dictionary<NodeId, Peer>();
        private readonly HashSet<Peer> _dirty = new HashSet<Peer>();
        private long _sessions;

        public Peers(Node node)
        {
            _node = node;
        }

        public IEnumerable<Peer> All => _peers.Values;

        public int Count => _peers.Count;

        /// <summary>Whether all frames to peers that have a path are acknowledged.</summary>
        public bool IsQuiet =>
            _peers.Values.All(peer => (peer.Link.IsQuiet && peer.Done.Count == 0) || !peer.HasPath);

        public Peer Find(NodeId id)
        {
            Peer peer;
            return _peers.TryGetValue(id, out peer) ? peer : null;
        }

        public Peer Get(NodeId id)
        {
            var peer = Find(id);
            if (peer == null)
            {
                peer = new Peer(_node, id, ++_sessions) { LostAt = _node.Now };
                _peers.Add(id, peer);
                _node.Forwarders.Place(peer);
            }
            return peer;
        }

        /// <summary>Schedules the peer's link for transmission.</summary>
        public void Touch(Peer peer) => _dirty.Add(peer);

        public void TouchAll()
        {
            foreach (var peer in _peers.Values)
            {
                _dirty.Add(peer);
            }
        }

        /// <summary>Queues a data frame, and returns its sequence number.</summary>
        public long Send(Peer peer, Frame frame, long weight)
        {
            Touch(peer);
            return peer.Link.Send(frame, weight);
        }

        public long Send(Peer peer, Frame frame) => Send(peer, frame, Windows.Weigh(frame));

        public void Control(Peer peer, Frame frame)
        {
            peer.Controls.Add(frame);
            Touch(peer);
        }

        /// <summary>Sends HELLO. With <paramref name="forget"/>, it names no session to resume.</summary>
        public void SendHello(Peer peer, bool forget = false)
        {
            if (!peer.HasPath)
            {
                return;
            }
            var hello = new Hello
            {
                Lowest = _node.Own.LowestProtocol,
                Highest = _node.Own.HighestProtocol,
                Cluster = _node.Own.Cluster,
                KnownSession = forget ? 0 : peer.Link.PeerSession,
                Payload = _node.OwnEncoded,
            };
            peer.Link.HelloSent();
            peer.ToldVersion = _node.Own.Version;
            Direct(peer, peer.Path, hello);
            SendHelloLater(peer);
        }

        /// <summary>Sends HELLO on a new path.</summary>
        public void SendHelloAnew(Peer peer)
        {
            peer.HelloWait = 0;
            SendHello(peer);
        }

        public void SendHelloLater(Peer peer)
        {
            StopHellos(peer);
            peer.HelloWait = Math.Min(Math.Max(2 * peer.HelloWait, HelloAgain), HelloAgainMost);
            peer.HelloTimer = _node.Timers.Set(_node.Now + peer.HelloWait, () => SendHello(peer));
        }

        public void StopHellos(Peer peer)
        {
            _node.Timers.Cancel(peer.HelloTimer);
            peer.HelloTimer = null;
        }

        /// <summary>Sends control frames immediately, on the given path.</summary>
        public void Direct(Peer peer, Connection path, params Frame[] frames) =>
            Put(peer, path, peer.Link.Envelope(frames).Encode());

        /// <summary>Resets the link. Calls in flight end as described in SPEC.md section 8.2.</summary>
        public void Reset(Peer peer, bool saidBye = false)
        {
            var left = peer.Link.Reset(++_sessions);
            peer.Incoming = new Reassembler();
            peer.Done.Clear();
            peer.Controls.Clear();
            peer.HasTold = false;
            StopHellos(peer);
            _node.Traffic.LinkLost(peer, saidBye ? left.Item1.Concat(left.Item2).ToList() : left.Item2);
        }

        /// <summary>Removes a peer permanently.</summary>
        public void Forget(Peer peer, bool saidBye = false)
        {
            _peers.Remove(peer.Id);
            Reset(peer, saidBye);
            _dirty.Remove(peer);
            _node.Dialling.Close(peer);
        }

        /// <summary>Handles a new or lost path.</summary>
        public void PathChanged(Peer peer, bool isNew)
        {
            peer.WasReachedDirectly |= peer.HasDirectPath;
            peer.LostAt = peer.HasPath ? double.PositiveInfinity : Math.Min(peer.LostAt, _node.Now);
            if (peer.HasPath && isNew)
            {
                SendHelloAnew(peer);
            }
        }

        /// <summary>Transmits all frames that are due, including updates of our record.</summary>
        public void Transmit()
        {
            foreach (var peer in _dirty.ToList())
            {
                _dirty.Remove(peer);
                if (peer.Link.IsUp && peer.HasPath)
                {
                    Transmit(peer);
                }
            }
        }

        /// <summary>Schedules the links that have an ACK or PING due, and returns the next deadline.</summary>
        public double Tick()
        {
            double next = double.PositiveInfinity;
            foreach (var peer in _peers.Values)
            {
                double deadline = peer.HasPath ? peer.Link.Deadline : double.PositiveInfinity;
                if (deadline <= _node.Now)
                {
                    _dirty.Add(peer);
                }
                else
                {
                    next = Math.Min(next, deadline);
                }
            }
            return next;
        }

        private void Transmit(Peer peer)
        {
            if (peer.ToldVersion < _node.Own.Version) // the update must precede data that depends on it
            {
                peer.ToldVersion = _node.Own.Version;
                peer.Controls.Insert(0, new SyncPush
                {
                    Last = true, Dead = new VersionEntry[0], Payload = Record.Pack(_node.OwnEncoded.Array),
                });
            }
            if (peer.Controls.Count > 0)
            {
                var controls = peer.Controls.ToArray();
                peer.Controls.Clear();
                Direct(peer, peer.Path, controls);
            }
            for (int at = 0; at < peer.Done.Count; at += FieldReader.MaxArrayItems)
            {
                var numbers = peer.Done.GetRange(at, Math.Min(FieldReader.MaxArrayItems, peer.Done.Count - at));
                peer.Link.Send(new EventDone { Numbers = numbers.ToArray() }, Windows.FrameBytes);
            }
            peer.Done.Clear();
            foreach (var message in peer.Link.Transmit(_node.Now, padsData: _node.Settings.HasClusterKey))
            {
                if (!Put(peer, peer.Path, message))
                {
                    return; // the link retransmits it
                }
            }
        }

        private bool Put(Peer peer, Connection path, List<ArraySegment<byte>> message)
        {
            if (_node.Sockets.Send(path, peer.Id, message))
            {
                return true;
            }
            if (path == null && peer.IsAccepted) // its inbound connection is lost
            {
                peer.IsAccepted = false;
                PathChanged(peer, isNew: true);
                _node.Sync.ConnectionBroke();
            }
            return false;
        }
    }
}
