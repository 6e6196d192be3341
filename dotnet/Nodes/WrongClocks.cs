using ZmqAgents.Wire;

namespace ZmqAgents.Nodes
{
    /// <summary>Takes the forwarded path from a member whose seals are all stale (SPEC.md section 12.7).</summary>
    /// <remarks>
    /// Such a member stays on the forwarder's roster, and would look busy for ever. The wrong clock may be ours. A
    /// quiet member sends no gossip, so the other side may learn of that only from our responses to its stale seals.
    /// </remarks>
    internal sealed class WrongClocks
    {
        private const double CutAfter = 4;
        private const double PingEvery = 1;

        private readonly Node _node;

        public WrongClocks(Node node)
        {
            _node = node;
        }

        /// <summary>Handles a genuine seal that was refused for its age.</summary>
        public void SealWasStale(NodeId sender)
        {
            var peer = _node.Peers.Get(sender); // a stranger is sent HELLO, which serves as well as a PING
            if (peer.StaleTimer == null)
            {
                Look(peer, staleSince: _node.Now);
            }
        }

        /// <summary>Gives the path back, since a message of the peer was accepted.</summary>
        public void Heard(Peer peer)
        {
            if (peer.StaleTimer != null)
            {
                _node.Timers.Cancel(peer.StaleTimer);
                peer.StaleTimer = null;
                SetCut(peer, false);
            }
        }

        private void Look(Peer peer, double staleSince)
        {
            if (_node.Peers.Find(peer.Id) != peer)
            {
                return;
            }
            if (peer.HasDirectPath || _node.Table.Find(peer.Id) == null)
            {
                Heard(peer);
                return;
            }
            var path = _node.Forwarders.PathTo(peer.Id);
            if (path != null)
            {
                _node.Peers.Direct(peer, path, new Ping());
            }
            if (_node.HasWaited(staleSince, CutAfter))
            {
                SetCut(peer, true);
            }
            peer.StaleTimer = _node.Timers.Set(_node.Now + PingEvery, () => Look(peer, staleSince));
        }

        private void SetCut(Peer peer, bool isCut)
        {
            peer.IsCutByClock = isCut;
            _node.Forwarders.Place(peer);
        }
    }
}
