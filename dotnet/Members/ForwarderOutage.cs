using System.Collections.Generic;
using System.Linq;
using ZmqAgents.Nodes;
using ZmqAgents.Wire;

namespace ZmqAgents.Members
{
    /// <summary>
    /// The members that this node has lost together with a forwarder (SPEC.md section 8.5). That is no evidence that
    /// they have gone. So such a member is <i>stranded</i>: its subscriptions stay, and its events wait for it.
    /// </summary>
    internal sealed class ForwarderOutage
    {
        public const double LookEvery = 0.25;

        /// <summary>A connection that is still up so long after the loss was not lost with it.</summary>
        private const double OtherPathAfter = 5;

        private readonly Node _node;

        /// <summary>The nodes of lost forwarders, and when each was lost.</summary>
        private readonly Dictionary<NodeId, double> _lostAt = new Dictionary<NodeId, double>();
        private readonly Dictionary<NodeId, Record> _stranded = new Dictionary<NodeId, Record>();
        private double _attachedAt;
        private Timers.Timer _look;

        public ForwarderOutage(Node node)
        {
            _node = node;
        }

        /// <summary>How long an event waits for a forwarder.</summary>
        public double WaitSeconds { get; set; } = 30;

        /// <summary>How much later than this node the others may attach: each redials on its own schedule.</summary>
        public double ReattachSeconds { get; set; } = 5;

        /// <summary>A forwarder has begun to relay for this node.</summary>
        public void Attached() => _attachedAt = _node.Now;

        /// <summary>The forwarder that listed these nodes is lost, or shuts down.</summary>
        public void Lost(IEnumerable<NodeId> nodes)
        {
            foreach (var id in nodes.Where(id => id != _node.Id))
            {
                _lostAt[id] = _node.Now;
            }
            LookLater();
        }

        /// <summary>Strands a member that has died behind a lost forwarder, or releases one that is back.</summary>
        public void MemberChanged(Record old, Record now)
        {
            var id = (now ?? old).NodeId;
            if (_stranded.ContainsKey(id))
            {
                var last = Release(id);
                if (now?.Phase != Phase.Active) // it is leaving, and a successor may follow
                {
                    _node.Homes.Outlive(last, _node.Now);
                }
            }
            else if (now == null && old.Phase == Phase.Active && _lostAt.ContainsKey(id) && !IsRefusedOrListed(id))
            {
                _stranded.Add(id, old);
                _node.Homes.Retain(old);
            }
        }

        /// <summary>Whether a stranded member has the agent's type, or has pinned the agent.</summary>
        public bool HasStrandedHost(string agent) => _stranded.Count > 0 && HostsOf(agent).Any();

        /// <summary>
        /// Whether to refuse a new event, because the forwarder has been awaited for too long.
        /// <paramref name="place"/> is the event's target, if it has one.
        /// </summary>
        public bool IsOverdue(NodeId? place, string agent)
        {
            if (_lostAt.Count == 0 || _node.Forwarders.IsAttached)
            {
                return false;
            }
            if (place != null) // it is still a member if a neighbour reaches it
            {
                return IsOverdue(place.Value) && !HasPath(place.Value);
            }
            return HasStrandedHost(agent) && HostsOf(agent).All(IsOverdue);
        }

        private bool IsOverdue(NodeId id)
        {
            double lostAt;
            return _lostAt.TryGetValue(id, out lostAt) && lostAt + WaitSeconds <= _node.Now;
        }

        private IEnumerable<NodeId> HostsOf(string agent)
        {
            string type = Texts.TypeOf(agent);
            return _stranded.Values.Where(host => host.Types.ContainsKey(type) || host.Pinned.Contains(agent))
                .Select(host => host.NodeId);
        }

        private bool HasPath(NodeId id) => _node.Peers.Find(id)?.HasPath ?? false;

        /// <summary>Whether its own port, once reached, refuses connections, or another forwarder lists it.</summary>
        private bool IsRefusedOrListed(NodeId id)
        {
            var peer = _node.Peers.Find(id);
            return peer != null
                && (peer.Forwarded != null || (peer.WasReachedDirectly && (peer.Dialled?.IsRefused ?? false)));
        }

        private void LookLater()
        {
            if (_look == null && _lostAt.Count > 0)
            {
                _look = _node.Timers.Set(_node.Now + LookEvery, Look);
            }
        }

        /// <summary>Forgets the nodes whose absence no lost forwarder explains any longer.</summary>
        private void Look()
        {
            _look = null;
            foreach (var id in _lostAt.Keys.Where(id => IsOver(id) || !IsHidden(id)).ToList())
            {
                _lostAt.Remove(id);
                if (_stranded.ContainsKey(id))
                {
                    _node.Homes.Outlive(Release(id), _node.Now);
                }
            }
            LookLater();
        }

        private bool IsHidden(NodeId id)
        {
            if (_stranded.ContainsKey(id))
            {
                return true;
            }
            bool hasOtherPath = _node.Peers.Find(id)?.Forwarded != null
                || (HasPath(id) && _lostAt[id] + OtherPathAfter <= _node.Now);
            return _node.Table.Find(id) != null && !hasOtherPath;
        }

        /// <summary>Whether the node would be back by now, if it were alive.</summary>
        private bool IsOver(NodeId id)
        {
            if (!_node.Forwarders.IsAttached)
            {
                return false;
            }
            // If none has attached since, it doesn't use the ones that remain, and the lost one may never return.
            return _attachedAt < _lostAt[id] ? IsOverdue(id) : _attachedAt + ReattachSeconds <= _node.Now;
        }

        private Record Release(NodeId id)
        {
            var record = _stranded[id];
            _stranded.Remove(id);
            _node.Homes.Release(id);
            return record;
        }
    }
}
