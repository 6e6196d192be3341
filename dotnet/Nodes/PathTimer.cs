using System;
using ZmqAgents.Transport;
using ZmqAgents.Wire;

namespace ZmqAgents.Nodes
{
    /// <summary>Estimates how long a handshake with one peer takes (SPEC.md section 6.4).</summary>
    /// <remarks>
    /// A dial times its own handshake. But a peer behind NAT or a forwarder is never dialled, and a handshake is also
    /// slow while either process is starved. So a path is timed with PINGs until it proves quick, and the shortest
    /// measurement counts.
    /// </remarks>
    internal sealed class PathTimer
    {
        private const double Quick = 0.05; // a shorter handshake adds too little to be worth another PING
        private const double FirstWait = 1, LastWait = 32;
        private const long FirstToken = 1L << 31; // those of a link count up from 1

        private readonly Node _node;
        private readonly Peer _peer;
        private double? _handshake;
        private double _shortestOnPath;
        private long _token = FirstToken - 1;
        private double _pingedAt = double.NegativeInfinity;
        private Timers.Timer _next;

        public PathTimer(Node node, Peer peer)
        {
            _node = node;
            _peer = peer;
        }

        /// <summary>What the peer's link adds to each wait for a connection.</summary>
        public double Extra => Handshakes.ExtraFor(_handshake ?? _peer.Dialled?.Handshake ?? 0);

        /// <summary>Measures anew after a HELLO or WELCOME, since a laptop may have left the LAN.</summary>
        public void Restart()
        {
            _shortestOnPath = double.PositiveInfinity;
            if (_peer.Dialled != null && _peer.Dialled.IsUp)
            {
                Record(_peer.Dialled.Handshake);
            }
            else if (_handshake == null)
            {
                _handshake = _peer.Path?.Handshake; // that of the forwarder, until a PONG has crossed the whole path
            }
            _node.Timers.Cancel(_next);
            Ping(FirstWait);
        }

        /// <summary>Handles a PONG, which may be for another PING.</summary>
        public void Answered(long token)
        {
            if (token == _token)
            {
                Record(Handshakes.ByRoundTrip(_node.Now - _pingedAt));
            }
        }

        private void Ping(double wait)
        {
            if (_shortestOnPath <= Quick || !_peer.HasPath || !_peer.Link.IsUp)
            {
                return;
            }
            _pingedAt = _node.Now;
            _node.Peers.Control(_peer, new Ping { Token = ++_token });
            _next = _node.Timers.Set(_node.Now + wait, () => Ping(Math.Min(2 * wait, LastWait)));
        }

        private void Record(double handshake)
        {
            _shortestOnPath = Math.Min(_shortestOnPath, handshake);
            _handshake = _shortestOnPath;
        }
    }
}
