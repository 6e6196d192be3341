using System;
using System.Collections.Generic;
using System.Linq;
using ZmqAgents.Transport;
using ZmqAgents.Wire;

namespace ZmqAgents.Nodes
{
    /// <summary>Dials members, discovered processes, and seeds, of which only the endpoint is known.</summary>
    internal sealed class Dialling
    {
        private const int MaxDialled = 64;
        private const double LookEvery = 0.1, LookSeldom = 0.5;
        private const double NextEndpointAfter = 1, NextEndpointMost = 4;
        private const double SeedAwaited = 1, AskAgain = 2;
        private const double StrangerGoneAfter = 5;
        private const double SeekAfter = 0.5, SeekMost = 16;
        private const int Helpers = 3;

        /// <summary>
        /// Delays after a rejected handshake. They grow, since a wrong key stays wrong until it is changed.
        /// </summary>
        private static readonly double[] Waits = { 0, 0.05, 0.1, 0.2, 10, 20, 40, 60 };

        private readonly Node _node;
        private readonly Dictionary<Connection, Dial> _dials = new Dictionary<Connection, Dial>();
        private readonly List<Dial> _waiting = new List<Dial>();
        private readonly Seeds _seeds;
        private double? _firstHandshake;
        private int _seeks;

        public Dialling(Node node)
        {
            _node = node;
            _seeds = new Seeds(node, DialSeed);
        }

        /// <summary>Whether a seed may respond soon.</summary>
        public bool IsAwaited => _seeds.IsLooking || _dials.Values.Any(IsAwaitedSeed);

        /// <summary>The time for the node's first handshake, which doesn't count towards the join's limit.</summary>
        public double FirstHandshake => _firstHandshake
            ?? (_dials.Keys.Concat(_node.Forwarders.Connections).Any(MayComeUp) ? Handshakes.SilentAfter : 0);

        /// <summary>Whether the connection's first handshake is under way, and not overdue.</summary>
        public bool MayComeUp(Connection connection) => connection.IsInFirstHandshake && !IsSilent(connection);

        /// <summary>Whether the connection's first handshake has taken so long that the user should know.</summary>
        public bool IsSilent(Connection connection) =>
            connection.IsInFirstHandshake && _node.HasWaited(connection.DialledAt, Handshakes.SilentAfter);

        public void Start()
        {
            _seeds.Start();
            Look();
        }

        /// <summary>A node has become a member.</summary>
        public void Joined(Record record)
        {
            if (_node.Table.Count <= MaxDialled)
            {
                Reach(_node.Peers.Get(record.NodeId));
            }
        }

        /// <summary>Handles a discovered process.</summary>
        public void Sighted(NodeId id, List<string> endpoints)
        {
            bool isStranger = id != _node.Id && _node.Table.Find(id) == null && _node.Peers.Find(id) == null;
            if (isStranger && _dials.Count + _waiting.Count < MaxDialled)
            {
                DialPeer(_node.Peers.Get(id), endpoints);
            }
        }

        /// <summary>Dials a member, unless it is already being dialled.</summary>
        public void Reach(Peer peer)
        {
            var record = _node.Table.Find(peer.Id);
            if (peer.Dialled != null || record == null || _waiting.Any(dial => dial.Node == peer.Id))
            {
                return;
            }
            var endpoints = record.Endpoints.Where(Seeds.IsNumeric).ToList();
            var others = endpoints.Where(endpoint => !_node.Own.Endpoints.Contains(endpoint)).ToList();
            if (endpoints.Count > 0)
            {
                DialPeer(peer, others.Count > 0 ? others : endpoints);
            }
        }

        /// <summary>Keeps redialling a lost member of unknown liveness, since it may return.</summary>
        public void LookFor(Record record) => _seeds.Add(record.Endpoints.Where(Seeds.IsNumeric).ToList());

        /// <summary>A connection is up or down.</summary>
        public void Changed(Connection connection)
        {
            _firstHandshake = _firstHandshake ?? connection.Handshake;
            if (_node.Forwarders.Owns(connection))
            {
                _node.Forwarders.Changed(connection);
                return;
            }
            Dial dial;
            if (!_dials.TryGetValue(connection, out dial))
            {
                return;
            }
            if (connection.IsUp)
            {
                dial.Failures = 0;
                if (dial.Node == null)
                {
                    Ask(dial);
                    return;
                }
            }
            else
            {
                dial.TriedAt = _node.Now;
                _node.Sync.ConnectionBroke();
            }
            var peer = dial.Node == null ? null : _node.Peers.Find(dial.Node.Value);
            if (peer != null)
            {
                _node.Peers.PathChanged(peer, isNew: true);
            }
        }

        /// <summary>Handles a PONG, which identifies the node at a seed's endpoint.</summary>
        public void Answered(Connection by, NodeId id)
        {
            Dial dial;
            if (by == null || !_dials.TryGetValue(by, out dial) || dial.Node != null)
            {
                return;
            }
            var peer = id == _node.Id ? null : _node.Peers.Get(id);
            if (peer == null || peer.Dialled != null)
            {
                _seeds.Known(by.Endpoint, id);
                Close(dial);
                return;
            }
            Assign(dial, peer);
        }

        /// <summary>Another process has the endpoint now.</summary>
        public void WrongNode(Connection by)
        {
            Dial dial;
            if (by != null && _dials.TryGetValue(by, out dial) && dial.Node != null)
            {
                Again(dial, nextEndpoint: true);
            }
        }

        /// <summary>The node expected at the other end.</summary>
        public NodeId NodeAt(Connection by)
        {
            Dial dial;
            return _dials.TryGetValue(by, out dial) ? dial.Node ?? default(NodeId) : default(NodeId);
        }

        /// <summary>The peer is gone.</summary>
        public void Close(Peer peer)
        {
            _waiting.RemoveAll(dial => dial.Node == peer.Id);
            foreach (var dial in _dials.Values.Where(dial => dial.Node == peer.Id).ToList())
            {
                Close(dial);
            }
        }

        /// <summary>
        /// Dials a peer, or takes over the connection to a seed at its endpoint that has not responded yet. A second
        /// connection would take our routing id from the first, which would take it back when libzmq reconnects it.
        /// </summary>
        private void DialPeer(Peer peer, List<string> endpoints)
        {
            Func<Dial, bool> isItsSeed = dial => dial.Node == null && endpoints.Contains(dial.Endpoints[dial.Place]);
            _waiting.RemoveAll(dial => isItsSeed(dial));
            var seed = _dials.Values.FirstOrDefault(isItsSeed);
            if (seed == null)
            {
                Open(new Dial { Node = peer.Id, Endpoints = endpoints, Since = _node.Now });
                return;
            }
            seed.Endpoints = endpoints;
            seed.Place = endpoints.IndexOf(seed.Connection.Endpoint);
            Assign(seed, peer);
        }

        private bool IsAwaitedSeed(Dial dial) => dial.Node == null && !dial.Connection.IsRefused
            && (MayComeUp(dial.Connection) || !_node.HasWaited(dial.Since, SeedAwaited + dial.Connection.Extra));

        private void Assign(Dial seed, Peer peer)
        {
            seed.Node = peer.Id;
            peer.Dialled = seed.Connection;
            _node.Peers.PathChanged(peer, isNew: seed.Connection.IsUp);
        }

        private void DialSeed(string endpoint)
        {
            bool isThere = _node.Own.Endpoints.Contains(endpoint)
                || _dials.Values.Concat(_waiting).Any(dial => dial.Endpoints.Contains(endpoint))
                || _node.Peers.All.Any(peer =>
                    peer.HasPath && (_node.Table.Find(peer.Id)?.Endpoints.Contains(endpoint) ?? false));
            if (!isThere)
            {
                Open(new Dial { Endpoints = new List<string> { endpoint }, Since = _node.Now });
            }
        }

        /// <summary>Sends a wildcard PING.</summary>
        private void Ask(Dial dial)
        {
            dial.AskedAt = _node.Now;
            var ping = new Envelope { Source = _node.Id, Frames = { new Ping() } };
            _node.Sockets.Send(dial.Connection, default(NodeId), ping.Encode());
        }

        private void Open(Dial dial)
        {
            dial.TriedAt = _node.Now;
            try
            {
                dial.Connection = _node.Sockets.Dial(dial.Endpoints[dial.Place], dial.Failures, _node.Now);
            }
            catch (TransportException error)
            {
                _node.Report("dial " + dial.Endpoints[dial.Place], error.Message);
                Later(dial, Waits[Waits.Length - 1]);
                return;
            }
            _dials.Add(dial.Connection, dial);
            var peer = dial.Node == null ? null : _node.Peers.Get(dial.Node.Value);
            if (peer != null)
            {
                peer.Dialled = dial.Connection;
            }
        }

        private void Later(Dial dial, double wait)
        {
            dial.TriedAt = _node.Now + wait;
            _waiting.Add(dial);
        }

        private void Close(Dial dial)
        {
            _dials.Remove(dial.Connection);
            _node.Sockets.Close(dial.Connection);
            var peer = dial.Node == null ? null : _node.Peers.Find(dial.Node.Value);
            if (peer != null && peer.Dialled == dial.Connection)
            {
                peer.Dialled = null;
                _node.Peers.PathChanged(peer, isNew: false);
            }
        }

        private void Again(Dial dial, bool nextEndpoint)
        {
            Close(dial);
            dial.Place = nextEndpoint ? (dial.Place + 1) % dial.Endpoints.Count : dial.Place;
            dial.Rounds += nextEndpoint && dial.Place == 0 ? 1 : 0;
            double wait = nextEndpoint && dial.Endpoints.Count == 1 ? NextEndpointAfter : 0;
            if (wait > 0)
            {
                Later(dial, wait);
            }
            else
            {
                Open(dial);
            }
        }

        private void Look()
        {
            foreach (var dial in _dials.Values.ToList())
            {
                if (!dial.Connection.IsUp)
                {
                    Look(dial);
                }
                else if (dial.Node == null && dial.AskedAt + AskAgain < _node.Now)
                {
                    Ask(dial);
                }
            }
            foreach (var dial in _waiting.Where(dial => dial.TriedAt <= _node.Now).ToList())
            {
                _waiting.Remove(dial);
                Open(dial);
            }
            foreach (var peer in _node.Peers.All.Where(peer => !peer.HasPath && peer.LostAt + SeekAfter < _node.Now)
                .ToList())
            {
                if (_node.Table.Find(peer.Id) != null)
                {
                    Seek(peer);
                }
                else if (peer.IsLostFor(StrangerGoneAfter))
                {
                    _node.Peers.Forget(peer);
                }
            }
            bool isAllUp = _waiting.Count == 0 && _dials.Keys.All(connection => connection.IsUp)
                && _node.Peers.All.All(peer => peer.HasPath);
            _node.Timers.Set(_node.Now + (isAllUp ? LookSeldom : LookEvery), Look);
        }

        /// <summary>Tries the next endpoint, or recreates a connection that libzmq has abandoned.</summary>
        private void Look(Dial dial)
        {
            var connection = dial.Connection;
            if (connection.IsOver(_node.Now))
            {
                if (connection.Rejection != Rejection.None)
                {
                    double wait = Waits[Math.Min(dial.Failures, Waits.Length - 1)];
                    dial.Failures++;
                    if (wait > 1)
                    {
                        string why = Rejections.OfMember(connection.Rejection, _node.Settings.Keys);
                        string text = $"{connection.Endpoint} {why}. It is dialled again in {wait} s";
                        _node.Report("key " + connection.Endpoint, text);
                    }
                    Close(dial);
                    Later(dial, wait);
                    return;
                }
                Again(dial, nextEndpoint: false);
                return;
            }
            if (IsSilent(connection))
            {
                string why = Rejections.OfMember(Rejection.Unexplained, _node.Settings.Keys);
                _node.Report("silent " + connection.Endpoint, $"{connection.Endpoint} {Rejections.Silent} {why}");
            }
            if (dial.Endpoints.Count > 1 && (connection.IsRefused || IsOverdue(dial)))
            {
                Again(dial, nextEndpoint: true);
            }
        }

        /// <summary>Whether an endpoint has had its time. One that was up gets more on a slow link.</summary>
        private bool IsOverdue(Dial dial)
        {
            double patience = Math.Min(NextEndpointAfter * Math.Pow(2, dial.Rounds), NextEndpointMost);
            if (dial.Connection.WasUp)
            {
                patience += _node.Peers.Get(dial.Node.Value).Timing.Extra;
            }
            else if (patience == NextEndpointMost && MayComeUp(dial.Connection))
            {
                return false; // else it would be left a moment before its silence is reported
            }
            return _node.HasWaited(dial.TriedAt, patience);
        }

        /// <summary>Asks members to have the peer dial us.</summary>
        private void Seek(Peer peer)
        {
            if (peer.SeekAt > _node.Now)
            {
                return;
            }
            Reach(peer);
            peer.SeekWait = Math.Min(Math.Max(1, 2 * peer.SeekWait), SeekMost);
            peer.SeekAt = _node.Now + peer.SeekWait;
            var helpers =
                _node.Peers.All.Where(one => one.HasPath && one.Link.IsUp && !(_node.Table.Find(one.Id)?.Quiet ?? true))
                .ToList();
            for (int i = 0; i < Math.Min(Helpers, helpers.Count); i++)
            {
                _node.Peers.Control(helpers[_seeks++ % helpers.Count], new Seek { Node = peer.Id, Seeker = _node.Id });
            }
        }

        private sealed class Dial
        {
            public NodeId? Node;
            public List<string> Endpoints;
            public int Place;
            public int Rounds;
            public int Failures;
            public double Since;
            public double TriedAt;
            public double AskedAt;
            public Connection Connection;
        }
    }
}
