using System.Collections.Generic;
using ZmqAgents.Links;
using ZmqAgents.Transport;
using ZmqAgents.Wire;

namespace ZmqAgents.Nodes
{
    /// <summary>The state of a peer: its link, and the paths to it.</summary>
    internal sealed class Peer
    {
        private readonly Node _node;
        private readonly bool _yields;

        public Peer(Node node, NodeId id, long session)
        {
            _node = node;
            Id = id;
            Link = new Link(node.Id, id, session);
            Timing = new PathTimer(node, this);
            _yields = node.Id.CompareTo(id) > 0;
        }

        public NodeId Id { get; }

        public Link Link { get; }

        public PathTimer Timing { get; }

        /// <summary>Its partly received large frames.</summary>
        public Reassembler Incoming { get; set; } = new Reassembler();

        /// <summary>The connection that we have dialled.</summary>
        public Connection Dialled { get; set; }

        /// <summary>Whether its connection to our ROUTER accepted our last message.</summary>
        public bool IsAccepted { get; set; }

        /// <summary>The connection with a forwarder to which it is attached.</summary>
        public Connection Forwarded { get; set; }

        /// <summary>The timer of <see cref="WrongClocks"/>; null unless its last seal was stale.</summary>
        public Timers.Timer StaleTimer { get; set; }

        /// <summary>Whether its seals have been stale for so long that it has no forwarded path.</summary>
        public bool IsCutByClock { get; set; }

        public bool HasDirectPath => IsAccepted || (Dialled != null && Dialled.IsUp);

        public bool HasPath => UsesDialled || IsAccepted || Forwarded != null;

        /// <summary>
        /// The best path (SPEC.md section 1): a connection, or null for the peer's connection to our ROUTER.
        /// </summary>
        public Connection Path => UsesDialled ? Dialled : IsAccepted ? null : Forwarded;

        /// <summary>The timer that repeats HELLO; null if none is outstanding.</summary>
        public Timers.Timer HelloTimer { get; set; }

        public double HelloWait { get; set; }

        /// <summary>The version of our record that was last sent to it.</summary>
        public long ToldVersion { get; set; }

        /// <summary>Whether it has responded to a SYNC_PULL since its link came up.</summary>
        public bool HasTold { get; set; }

        /// <summary>When the last path was lost; infinity if there is one.</summary>
        public double LostAt { get; set; } = double.PositiveInfinity;

        /// <summary>Whether a direct path was ever up.</summary>
        public bool WasReachedDirectly { get; set; }

        /// <summary>When the next SEEK for it is due.</summary>
        public double SeekAt { get; set; }

        /// <summary>The current interval between SEEKs.</summary>
        public double SeekWait { get; set; }

        /// <summary>Control frames waiting to be sent.</summary>
        public List<Frame> Controls { get; } = new List<Frame>();

        /// <summary>The numbers of its finished events for which EVENT_DONE has yet to be sent.</summary>
        public List<long> Done { get; } = new List<long>();

        private bool UsesDialled => Dialled != null && Dialled.IsUp && !(_yields && IsAccepted);

        /// <summary>Whether it has had no path for so many seconds, plus what a slow link adds.</summary>
        public bool IsLostFor(double seconds) => _node.HasWaited(LostAt, seconds + Timing.Extra);
    }
}
