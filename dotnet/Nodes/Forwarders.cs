using System;
using System.Collections.Generic;
using System.Linq;
using ZmqAgents.Transport;
using ZmqAgents.Wire;

namespace ZmqAgents.Nodes
{
    /// <summary>
    /// The forwarders that this node is attached to (SPEC.md section 12). They relay to nodes behind NAT.
    /// </summary>
    internal sealed class Forwarders
    {
        private const int MaxForwarders = 16;
        private const int MaxRoster = 8192;
        private const int MaxStrangers = 256; // each costs memory and a HELLO, on a forwarder's word alone
        private const int MeetAll = 64, MeetSome = 8;
        private const double AskAgain = 2, AskLater = 10;
        private const double PingAfter = 1.5, SilentAfter = 4;
        private const double MeetEvery = 5;
        private const double LookEvery = 0.5;
        private const double RetryMost = 60;
        private const double Awaited = 2;

        private readonly Node _node;
        private readonly Dictionary<Connection, Forwarder> _all = new Dictionary<Connection, Forwarder>();
        private readonly HashSet<NodeId> _shunned = new HashSet<NodeId>();
        private readonly HashSet<string> _dialled = new HashSet<string>();
        private readonly Dictionary<string, Attempts> _attempts = new Dictionary<string, Attempts>();
        private double _began;
        private double _meetAt;

        public Forwarders(Node node)
        {
            _node = node;
        }

        /// <summary>Whether a forwarder's roster may arrive soon.</summary>
        public bool IsAwaited => _node.Settings.Forwarders.Length > 0 && MayAttachSoon && !IsAttached;

        /// <summary>Whether any forwarder relays for this node.</summary>
        public bool IsAttached => _all.Values.Any(one => one.IsAttached);

        public void Start()
        {
            _began = _node.Now;
            if (_node.Settings.Forwarders.Length > 0)
            {
                Look();
            }
        }

        public IEnumerable<Connection> Connections => _all.Keys;

        private bool MayAttachSoon => !_node.HasWaited(_began, Awaited)
            || Connections.Any(one => _node.Dialling.MayComeUp(one) || !_node.HasWaited(_began, Awaited + one.Extra));

        public bool Owns(Connection connection) => connection != null && _all.ContainsKey(connection);

        /// <summary>Stops sending HELLO to a node that has refused us, until it has detached.</summary>
        public void Shun(NodeId id) => _shunned.Add(id);

        /// <summary>The connection with a forwarder to which the node is attached; null if there is none.</summary>
        public Connection PathTo(NodeId id) => _all.FirstOrDefault(one => one.Value.Roster.Contains(id)).Key;

        /// <summary>Chooses the peer's forwarded path.</summary>
        public void Place(Peer peer)
        {
            bool hadPath = peer.HasPath;
            var before = peer.Path;
            if (peer.IsCutByClock)
            {
                peer.Forwarded = null;
            }
            else if (peer.Forwarded == null || !_all.ContainsKey(peer.Forwarded)
                || !_all[peer.Forwarded].Roster.Contains(peer.Id))
            {
                peer.Forwarded = PathTo(peer.Id);
            }
            if (peer.HasPath != hadPath || peer.Path != before)
            {
                _node.Peers.PathChanged(peer, isNew: peer.HasPath);
            }
        }

        /// <summary>The connection with a forwarder is up or down.</summary>
        public void Changed(Connection connection)
        {
            var forwarder = _all[connection];
            if (connection.IsUp)
            {
                Ask(forwarder);
            }
            else
            {
                Detach(forwarder);
            }
        }

        /// <summary>Handles an envelope from the forwarder itself. Returns false if it is from another node.</summary>
        public bool Takes(Connection by, Envelope envelope)
        {
            Forwarder forwarder;
            if (!_all.TryGetValue(by, out forwarder) || (forwarder.IsAttached && envelope.Source != forwarder.Id))
            {
                return false;
            }
            forwarder.HeardAt = _node.Now;
            foreach (var frame in envelope.Frames)
            {
                if (frame is Roster)
                {
                    forwarder.Id = envelope.Source;
                    Read(forwarder, (Roster)frame);
                }
                else if (frame is Bye)
                {
                    Read(forwarder, (Bye)frame);
                }
            }
            return true;
        }

        /// <summary>Detaches from all forwarders.</summary>
        public void SayBye()
        {
            foreach (var forwarder in _all.Values)
            {
                Say(forwarder, new Bye());
            }
        }

        private void Read(Forwarder forwarder, Roster frame)
        {
            if (frame.Token == forwarder.Token)
            {
                forwarder.Connection.Timed(roundTrip: _node.Now - forwarder.AskedAt);
            }
            var gone = new HashSet<NodeId>(frame.Gone);
            if (frame.Whole)
            {
                forwarder.Page.UnionWith(frame.Attached.Take(MaxRoster - forwarder.Page.Count));
                if (!frame.Last)
                {
                    return;
                }
                gone.UnionWith(forwarder.Roster.Except(forwarder.Page));
                if (!forwarder.IsAttached)
                {
                    _node.Outage.Attached();
                }
                else if (forwarder.Page.Count == 0) // it shuts down, and then doesn't even list this node
                {
                    _node.Outage.Lost(gone);
                }
                forwarder.Roster = forwarder.Page;
                forwarder.Page = new HashSet<NodeId>();
                forwarder.IsAttached = true;
                forwarder.Attempts.Failures = 0;
                forwarder.AskAt = double.PositiveInfinity;
            }
            else if (forwarder.IsAttached)
            {
                forwarder.Roster.ExceptWith(gone);
                forwarder.Roster.UnionWith(frame.Attached.Take(MaxRoster - forwarder.Roster.Count));
            }
            forwarder.Roster.Remove(_node.Id);
            _shunned.ExceptWith(gone);
            foreach (var id in gone.Concat(frame.Attached))
            {
                var peer = _node.Peers.Find(id);
                if (peer != null)
                {
                    Place(peer);
                }
            }
            Meet(forwarder);
        }

        private void Read(Forwarder forwarder, Bye frame)
        {
            var code = (WireCode)frame.Code;
            bool isRefused = code == WireCode.VersionMismatch || code == WireCode.WrongCluster;
            bool isForgotten = code == WireCode.IllegalNow && forwarder.IsAttached;
            _node.Report("forwarder " + forwarder.Connection.Endpoint,
                $"the forwarder {forwarder.Connection.Endpoint} does not relay for this process: "
                    + ReasonOf(frame, forwarder.Connection));
            if (frame.Code == 0 && forwarder.IsAttached)
            {
                Say(forwarder, new Bye()); // it waits for this, which would add to the outage of its restart
            }

            Detach(forwarder);
            forwarder.AskAt = isRefused ? double.PositiveInfinity : isForgotten ? _node.Now : _node.Now + AskLater;
        }

        private static string ReasonOf(Bye frame, Connection by)
        {
            if (!by.IsSealed && frame.Text.Length > 0)
            {
                return frame.Text;
            }
            switch ((WireCode)frame.Code) // a sealed forwarder's own words would read like this library's advice
            {
                case WireCode.Full: return "it has reached its limit of attached nodes (--max-peers)";
                case WireCode.IllegalNow: return "it doesn't know this process, which reattaches by itself";
                case WireCode.VersionMismatch: return "its version of zmqagents is incompatible";
                case WireCode.WrongCluster: return "it serves another cluster";
                default: return "it ends";
            }
        }

        /// <summary>Sends HELLO to the attached nodes that are not members yet.</summary>
        private void Meet(Forwarder forwarder)
        {
            _meetAt = _node.Now + MeetEvery;
            var strangers = forwarder.Roster.Where(id => _node.Peers.Find(id) == null && !_shunned.Contains(id));
            int count = forwarder.Roster.Count < MeetAll ? MeetAll : MeetSome;
            int room = MaxStrangers + _node.Table.Count - _node.Peers.Count;
            foreach (var id in strangers.Take(Math.Min(count, room)).ToList())
            {
                _node.Peers.Get(id);
            }
        }

        private void Detach(Forwarder forwarder)
        {
            _node.Outage.Lost(forwarder.Roster);
            forwarder.IsAttached = false;
            forwarder.Roster = new HashSet<NodeId>();
            forwarder.Page = new HashSet<NodeId>();
            foreach (var peer in _node.Peers.All.Where(peer => peer.Forwarded == forwarder.Connection).ToList())
            {
                Place(peer);
            }
        }

        private void Ask(Forwarder forwarder)
        {
            forwarder.AskedAt = _node.Now;
            forwarder.AskAt = _node.Now + AskAgain;
            Say(forwarder, new Attach
            {
                Lowest = _node.Own.LowestProtocol,
                Highest = _node.Own.HighestProtocol,
                Cluster = _node.Own.Cluster,
                Token = ++forwarder.Token,
            });
        }

        private void Say(Forwarder forwarder, Frame frame) => _node.Sockets.Send(
            forwarder.Connection, default(NodeId), new Envelope { Source = _node.Id, Frames = { frame } }.Encode());

        private async void Look()
        {
            var found = new List<string>();
            foreach (string endpoint in _node.Settings.Forwarders.Where(one => !_dialled.Contains(one)).ToList())
            {
                var addresses = await Seeds.Resolve(Schemes.AsTcp(endpoint)).ConfigureAwait(false);
                foreach (string address in addresses)
                {
                    found.Add(endpoint + " " + (Schemes.IsSealed(endpoint) ? Schemes.AsSealed(address) : address));
                }
            }
            _node.Post(() =>
            {
                foreach (string pair in found.Take(MaxForwarders - _all.Count))
                {
                    Dial(pair.Split(' ')[0], pair.Split(' ')[1]);
                }
                _all.Values.ToList().ForEach(Look);
                _node.Timers.Set(_node.Now + LookEvery, Look);
            });
        }

        private void Dial(string name, string endpoint)
        {
            _dialled.Add(name);
            if (_all.Keys.Any(other => other.Endpoint == endpoint))
            {
                return; // only another address of the name has failed; a second connection would take our routing id
            }
            Attempts attempts;
            if (!_attempts.TryGetValue(endpoint, out attempts))
            {
                attempts = new Attempts();
                _attempts.Add(endpoint, attempts);
            }
            var connection = _node.Sockets.Dial(endpoint, attempts.Key, _node.Now);
            _all.Add(connection, new Forwarder { Name = name, Connection = connection, Attempts = attempts });
        }

        /// <summary>Turns to the next key after a rejected handshake, and returns how long to wait.</summary>
        private double Rejected(Forwarder forwarder)
        {
            var connection = forwarder.Connection;
            var attempts = forwarder.Attempts;
            int triesPerRound = Math.Max(_node.Settings.Keys.Length, 1);
            attempts.Key = (attempts.Key + 1) % triesPerRound;
            attempts.Failures++;
            if (attempts.Failures % triesPerRound != 0)
            {
                return 0; // during a rotation, the forwarder may listen with the other key
            }
            string why = Rejections.OfForwarder(connection.Rejection, _node.Settings.Keys, connection.IsSealed);
            _node.Report("key " + connection.Endpoint, $"the forwarder {connection.Endpoint} {why}");
            int earlierRounds = attempts.Failures / triesPerRound - 1;
            return Math.Min(LookEvery * Math.Pow(2, earlierRounds), RetryMost);
        }

        private void Look(Forwarder forwarder)
        {
            var connection = forwarder.Connection;
            if (connection.IsOver(_node.Now))
            {
                double wait = connection.Rejection == Rejection.None ? 0 : Rejected(forwarder);
                Detach(forwarder);
                _all.Remove(connection);
                _node.Sockets.Close(connection);
                _node.Timers.Set(_node.Now + wait, () => _dialled.Remove(forwarder.Name));
            }
            else if (_node.Dialling.IsSilent(connection))
            {
                string why = Rejections.OfForwarder(Rejection.Unexplained, _node.Settings.Keys, connection.IsSealed);
                string text = $"the forwarder {connection.Endpoint} {Rejections.Silent} {why}";
                _node.Report("silent " + connection.Endpoint, text);
            }
            else if (forwarder.IsAttached && _node.HasWaited(forwarder.HeardAt, SilentAfter + connection.Extra))
            {
                Detach(forwarder);
                Ask(forwarder);
            }
            else if (forwarder.IsAttached && forwarder.HeardAt + PingAfter < _node.Now)
            {
                Say(forwarder, new Ping());
            }
            else if (connection.IsUp && forwarder.AskAt <= _node.Now)
            {
                Ask(forwarder);
            }
            if (forwarder.IsAttached && _meetAt <= _node.Now)
            {
                Meet(forwarder);
            }
        }

        /// <summary>The handshakes with one endpoint. It outlives their connections.</summary>
        private sealed class Attempts
        {
            /// <summary>The index of the key that was accepted last, or is tried next.</summary>
            public int Key;
            public int Failures;
        }

        private sealed class Forwarder
        {
            public string Name;
            public Connection Connection;
            public Attempts Attempts;
            public NodeId Id;
            public bool IsAttached;
            public HashSet<NodeId> Roster = new HashSet<NodeId>();
            public HashSet<NodeId> Page = new HashSet<NodeId>();
            public double AskAt = double.PositiveInfinity;
            public double AskedAt = double.NegativeInfinity;
            public double HeardAt;
            public long Token;
        }
    }
}
