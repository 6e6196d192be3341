using ZmqAgents.Sealing;

namespace ZmqAgents.Nodes
{
    /// <summary>The limit on waiting for a member that only others can reach (SPEC.md section 13).</summary>
    /// <remarks>
    /// It stays the host of its agents, so each reset of its link routes their calls and events to it again.
    /// </remarks>
    internal sealed class OutOfReach
    {
        private readonly Node _node;

        public OutOfReach(Node node)
        {
            _node = node;
        }

        /// <summary>Counts from the first reset. With the wait for that, it is Python's send_timeout_s.</summary>
        public double WaitSeconds { get; set; } = 25;

        /// <summary>Whether the peer is a member to which this node has no path.</summary>
        public bool Includes(Peer peer) => !peer.HasPath && _node.Table.Find(peer.Id) != null;

        /// <summary>Whether to give up a message that has waited since the reset at that time.</summary>
        public bool IsOverdue(double stuckSince) => _node.HasWaited(stuckSince, WaitSeconds);

        /// <summary>The reason, for users.</summary>
        public string Explain(Peer peer)
        {
            string label = _node.Sync.LabelOf(peer.Id);
            if (peer.IsCutByClock)
            {
                return $"the clock of {label} differs from this host's. With sealed://, the clocks of all hosts must "
                    + $"agree within {Seals.MaxAgeUs / 1000000} s";
            }
            return $"{label} is a member, but neither process can connect to the other. If NAT or a firewall is "
                + "between them, run a forwarder that both can reach";
        }
    }
}
