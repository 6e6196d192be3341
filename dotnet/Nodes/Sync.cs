using System;
using System.Collections.Generic;
using System.Linq;
using System.Threading.Tasks;
using ZmqAgents.Wire;

namespace ZmqAgents.Nodes
{
    /// <summary>
    /// Synchronises the membership table. A quiet member receives no gossip: it pulls updates and dead marks from the
    /// full members in rotation. It detects failures itself only if no full member is left.
    /// </summary>
    internal sealed class Sync
    {
        private const double PullEvery = 1;
        private const double PullAfterLoss = 0.25;
        private const double LookAfterLoss = 0.1;
        private const double BytesPerSecond = 16000, BytesPerEntry = 29;
        private const double GoneAfter = 5;
        private const int MostPushed = 1 << 20;
        private const double LeftLinks = 2;
        private const double JoinsAfter = 0.3, JoinsAtLast = 3;

        private readonly Node _node;
        private readonly TaskCompletionSource<bool> _joined =
            new TaskCompletionSource<bool>(TaskCreationOptions.RunContinuationsAsynchronously);
        private double _pullAt;
        private double _testAt;
        private NodeId _lastPulled;
        private Timers.Timer _tick;
        private Record _lastGone;

        public Sync(Node node)
        {
            _node = node;
        }

        /// <summary>Completes when this node is active.</summary>
        public Task Joined => _joined.Task;

        /// <summary>
        /// Starts discovery. The node becomes active when the discovered peers have sent their tables.
        /// </summary>
        public void Join()
        {
            double began = _node.Now;
            Action look = null;
            look = () =>
            {
                bool isAwaited = _node.Dialling.IsAwaited || _node.Forwarders.IsAwaited
                    || _node.Peers.All.Any(peer => peer.HasPath && !peer.HasTold);
                double lasted = _node.Now - began;
                bool mayFindMore = lasted < JoinsAfter && !_node.Settings.IsIsolated;
                if (!_node.HasWaited(began, JoinsAtLast + _node.Dialling.FirstHandshake) && (isAwaited || mayFindMore))
                {
                    _node.Timers.Set(_node.Now + 0.02, look);
                    return;
                }
                _node.Own.Phase = Phase.Active;
                _node.Publish();
                _joined.TrySetResult(true);
            };
            look();
            Tick();
        }

        /// <summary>The log label of a node.</summary>
        public string LabelOf(NodeId id)
        {
            var record = LastRecordOf(id);
            return record == null || record.InstanceId.Length == 0 ? "process " + id : record.InstanceId + " (" + id
                + ")";
        }

        /// <summary>The record of a member, or of the one that was lost last; null if unknown.</summary>
        public Record LastRecordOf(NodeId id) => _node.Table.Find(id) ?? (_lastGone?.NodeId == id ? _lastGone : null);

        /// <summary>A handshake carries the sender's record.</summary>
        public void Introduced(NodeId id, ArraySegment<byte> record)
        {
            Fields.Check(Record.Decode(record).NodeId == id, "a greeting carries the sender's own record");
            _node.Table.Merge(record, _node.Now);
        }

        /// <summary>Pulls after each handshake until the peer has responded.</summary>
        /// <remarks>
        /// It has no path for a response until its forwarder announces this node, and then it repeats the handshake.
        /// </remarks>
        public void LinkUp(Peer peer)
        {
            if (!peer.HasTold)
            {
                Pull(peer);
            }
        }

        /// <summary>Pulls after a lost connection, since other members may know the reason.</summary>
        public void ConnectionBroke()
        {
            _pullAt = Math.Min(_pullAt, _node.Now);
            _node.Timers.Cancel(_tick);
            _tick = _node.Timers.Set(_node.Now, Tick);
        }

        /// <summary>A member has left or died.</summary>
        public void Gone(Record record, bool hasLeft)
        {
            _lastGone = record;
            var peer = _node.Peers.Find(record.NodeId);
            if (peer == null)
            {
                return;
            }
            if (hasLeft && peer.HasPath && peer.Link.IsUp) // its last responses may be in flight
            {
                _node.Timers.Set(_node.Now + LeftLinks, () =>
                {
                    if (_node.Peers.Find(peer.Id) == peer && _node.Table.Find(peer.Id) == null)
                    {
                        _node.Peers.Forget(peer);
                    }
                });
                return;
            }
            _node.Peers.Forget(peer);
        }

        /// <summary>Handles a membership control frame.</summary>
        public void Control(Peer peer, Frame frame)
        {
            if (frame is SyncPull)
            {
                Pulled(peer, (SyncPull)frame);
            }
            else if (frame is SyncPush)
            {
                Pushed(peer, (SyncPush)frame);
            }
            else if (frame is Seek)
            {
                var seek = (Seek)frame;
                if (seek.Node == _node.Id && _node.Table.Find(seek.Seeker) != null)
                {
                    var seeker = _node.Peers.Get(seek.Seeker);
                    _node.Dialling.Reach(seeker);
                    if (seeker.HasPath && seeker.Link.IsUp)
                    {
                        _node.Peers.Control(seeker, new Ping()); // it may no longer know whose connection that is
                    }
                }
            }
            else if (frame is Probe)
            {
                var probe = (Probe)frame;
                bool isConnected = _node.Peers.Find(probe.Node)?.HasPath ?? false;
                _node.Peers.Control(peer, new Probed
                {
                    Token = probe.Token, Node = probe.Node, Connected = isConnected,
                });
            }
            else if (!(frame is Probed))
            {
                throw new ProtocolException(WireCode.IllegalNow, frame.GetType().Name + " is for forwarders alone");
            }
        }

        private void Pull(Peer peer)
        {
            _lastPulled = peer.Id;
            _pullAt = _node.Now + Math.Max(PullEvery, _node.Table.Count * BytesPerEntry / BytesPerSecond);
            _node.Peers.Control(peer, new SyncPull { Token = 1, Entries = _node.Table.Entries() });
        }

        /// <summary>Responds with every record that is newer here, since this may be the only copy.</summary>
        private void Pulled(Peer peer, SyncPull frame)
        {
            var page = new List<byte[]>();
            foreach (var record in _node.Table.NewerThan(frame.Entries))
            {
                if (page.Count > 0 && page.Sum(one => one.Length) + record.Length > MostPushed)
                {
                    Push(peer, frame.Token, false, page);
                    page.Clear();
                }
                page.Add(record);
            }
            Push(peer, frame.Token, true, page);
        }

        private void Push(Peer peer, long token, bool isLast, List<byte[]> records) =>
            _node.Peers.Control(peer, new SyncPush
        {
            Token = token, Last = isLast, Dead = new VersionEntry[0], Payload = Record.Pack(records.ToArray()),
        });

        private void Pushed(Peer peer, SyncPush frame)
        {
            foreach (var record in Record.Unpack(frame.Payload))
            {
                try
                {
                    _node.Table.Merge(record, _node.Now);
                }
                catch (ProtocolException error)  // its author's fault, not the sender's
                {
                    _node.Report("record", $"a record that {LabelOf(peer.Id)} passed on is dropped: {error.Message}");
                }
            }
            foreach (var entry in frame.Dead)
            {
                if (entry.Node != _node.Id)
                {
                    _node.Table.MarkGone(entry.Node, entry.Version, _node.Now);
                }
                else if (entry.Version >= _node.Own.Version)
                {
                    _node.Own.Version = Math.Min(entry.Version, long.MaxValue - 1);
                    _node.Publish();
                }
            }
            peer.HasTold |= frame.Token != 0 && frame.Last;
        }

        private void Tick()
        {
            var lost = _node.Peers.All.Where(peer => !peer.HasPath && _node.Table.Find(peer.Id) != null).ToList();
            var full = _node.Peers.All.Where(peer => peer.HasPath && peer.Link.IsUp && IsFull(peer.Id))
                .OrderBy(peer => peer.Id).ToList();
            if (_testAt <= _node.Now)
            {
                _testAt = _node.Now + PullEvery;
                TestAccepted();
            }
            if (full.Count > 0 && _pullAt <= _node.Now)
            {
                Pull(full.FirstOrDefault(peer => peer.Id.CompareTo(_lastPulled) > 0) ?? full[0]);
                _pullAt = lost.Any(peer => peer.LostAt + GoneAfter > _node.Now) ? _node.Now + PullAfterLoss : _pullAt;
            }
            foreach (var peer in lost)
            {
                if (full.Count == 0)
                {
                    Judge(peer);
                }
                else if (peer.IsLostFor(GoneAfter))  // others reach it, and this node does not
                {
                    peer.LostAt = _node.Now;
                    _node.Peers.Reset(peer);
                }
            }
            _node.Timers.Cancel(_tick);
            _tick =
                _node.Timers.Set(lost.Count > 0 ? _node.Now + LookAfterLoss
                : Math.Max(_pullAt, _node.Now + PullAfterLoss), Tick);
        }

        /// <summary>
        /// Pings a peer on its connection to our ROUTER, since only sending shows whether that works.
        /// </summary>
        private void TestAccepted()
        {
            foreach (var peer in _node.Peers.All.Where(peer => peer.IsAccepted && !(peer.Dialled?.IsUp ?? false))
                .ToList())
            {
                _node.Peers.Direct(peer, null, new Ping());
            }
        }

        private bool IsFull(NodeId id)
        {
            var record = _node.Table.Find(id);
            return record != null && !record.Quiet;
        }

        /// <summary>Decides whether a lost member is gone, when there is no full member to do so.</summary>
        private void Judge(Peer peer)
        {
            // The endpoint of a member behind NAT may always refuse, and only its forwarder may be lost.
            bool isRefused = peer.WasReachedDirectly && peer.Dialled != null && peer.Dialled.IsRefused;
            if (isRefused || peer.IsLostFor(GoneAfter))
            {
                _node.Dialling.LookFor(_node.Table.Find(peer.Id));
                _node.Table.Forget(peer.Id);
            }
        }
    }
}
