using System;
using System.Collections.Generic;
using System.Linq;
using ZmqAgents.Transport;
using ZmqAgents.Wire;

namespace ZmqAgents.Nodes
{
    /// <summary>Estimates how long a handshake with one peer takes (SPEC.md section 6.4).</summary>
    /// <remarks>
    /// A dial times its own handshake. But a peer behind NAT or a forwarder is never dialled, a link may turn slow, and
    /// a handshake is also slow while either process is starved. So a path is timed with PINGs until it proves quick,
    /// and while it is in use. The shortest of the latest measurements counts.
    /// </remarks>
    internal sealed class PathTimer
    {
        private const double Quick = 0.05; // a shorter handshake adds too little to be worth another PING
        private const double FirstWait = 1, InUseEvery = 2;
        private const int Samples = 3;

        /// <summary>Those of a link count up from 1. These are even, and a busy peer adds 1 in its PONG.</summary>
        private const long FirstToken = 1L << 31;

        private readonly Node _node;
        private readonly Peer _peer;
        private readonly Queue<double> _samples = new Queue<double>();
        private double? _handshake;
        private long _token = FirstToken - 2;
        private bool _isAnswered;
        private double _pingedAt, _pingAt, _wait;
        private long _progress;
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
            _samples.Clear();
            _isAnswered = true;
            _pingedAt = _pingAt = _node.Now;
            _wait = 0;
            if (_peer.Dialled != null && _peer.Dialled.IsUp)
            {
                Record(_peer.Dialled.Handshake);
            }
            else if (_handshake == null)
            {
                _handshake = _peer.Path?.Handshake; // that of the forwarder, until a PONG has crossed the whole path
            }
            _node.Timers.Cancel(_next);
            Look();
        }

        /// <summary>Handles a PONG, which may be for another PING.</summary>
        public void Answered(long token)
        {
            if (_isAnswered || (token != _token && token != _token + 1))
            {
                return;
            }
            _isAnswered = true;
            double handshake = Handshakes.ByRoundTrip(_node.Now - _pingedAt);
            if (token == _token || _samples.All(sample => handshake < sample)) // else it is only an upper bound
            {
                Record(handshake);
            }
        }

        private void Look()
        {
            if (_node.Peers.Find(_peer.Id) != _peer || !_peer.HasPath || !_peer.Link.IsUp)
            {
                return; // the next handshake restarts it
            }
            if (_isAnswered && (_peer.Link.Progress != _progress || _node.Traffic.LoadOf(_peer.Id) > 0))
            {
                _pingAt = Math.Min(_pingAt, _pingedAt + InUseEvery);
                _wait = 0;
            }
            if (_pingAt <= _node.Now)
            {
                Ping();
            }
            _next = _node.Timers.Set(Math.Min(_pingAt, _node.Now + InUseEvery), Look);
        }

        private void Ping()
        {
            _token += 2;
            _isAnswered = false;
            _progress = _peer.Link.Progress;
            _wait = Math.Max(2 * _wait, FirstWait);
            _pingedAt = _node.Now;
            _pingAt = _node.Now + _wait;
            _node.Peers.Control(_peer, new Ping { Token = _token });
        }

        private void Record(double handshake)
        {
            _samples.Enqueue(handshake);
            if (_samples.Count > Samples)
            {
                _samples.Dequeue();
            }
            _handshake = _samples.Min();
            if (handshake <= Quick)
            {
                _pingAt = double.PositiveInfinity;
            }
        }
    }
}
