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
        private int _failures;
        private double _began;
        private double _meetAt;

        public Forwarders(Node node)
        {
            _node = node;
        }

        /// <summary>Whether a forwarder's roster may arrive soon.</summary>
        public bool IsAwaited => _node.Settings.Forwarders.Length > 0 && _began + Awaited > _node.Now
            && !_all.Values.Any(one => one.IsAttached);

        public void Start()
        {
            _began = _node.Now;
            if (_node.Settings.Forwarders.Length > 0)
            {
                Look();
            }
        }

        public bool Owns(Connection connection) => connection != null && _all.ContainsKey(connection);

        /// <summary>Stops greeting a node that has refused us, until it has detached.</summary>
        public void Shun(NodeId id) => _shunned.Add(id);

        /// <summary>Finds a forwarder to which the peer is attached.</summary>
        public void Place(Peer peer)
        {
            bool hadPath = peer.HasPath;
            var before = peer.Path;
            if (peer.Forwarded == null || !_all.ContainsKey(peer.Forwarded)
                || !_all[peer.Forwarded].Roster.Contains(peer.Id))
            {
                peer.Forwarded = _all.FirstOrDefault(one => one.Value.Roster.Contains(peer.Id)).Key;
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
            var gone = new HashSet<NodeId>(frame.Gone);
            if (frame.Whole)
            {
                forwarder.Page.UnionWith(frame.Attached);
                if (!frame.Last)
                {
                    return;
                }
                gone.UnionWith(forwarder.Roster.Except(forwarder.Page));
                forwarder.Roster = forwarder.Page;
                forwarder.Page = new HashSet<NodeId>();
                forwarder.IsAttached = true;
                _failures = 0;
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
                    + (frame.Text.Length > 0 ? frame.Text : "it ends"));
            if (frame.Code == 0 && forwarder.IsAttached)
            {
                Say(forwarder, new Bye()); // it waits for this, which would add to the outage of its restart
            }

            Detach(forwarder);
            forwarder.AskAt = isRefused ? double.PositiveInfinity : isForgotten ? _node.Now : _node.Now + AskLater;
        }

        /// <summary>Greets the attached nodes that are not members yet.</summary>
        private void Meet(Forwarder forwarder)
        {
            _meetAt = _node.Now + MeetEvery;
            var strangers = forwarder.Roster.Where(id => _node.Peers.Find(id) == null && !_shunned.Contains(id));
            foreach (var id in strangers.Take(forwarder.Roster.Count < MeetAll ? MeetAll : MeetSome).ToList())
            {
                _node.Peers.Get(id);
            }
        }

        private void Detach(Forwarder forwarder)
        {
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
                var addresses = await Seeds.Resolve(endpoint).ConfigureAwait(false);
                found.AddRange(addresses.Select(address => endpoint + " " + address));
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
            var connection = _node.Sockets.Dial(endpoint, _failures, _node.Now);
            _all.Add(connection, new Forwarder { Name = name, Connection = connection });
            _dialled.Add(name);
        }

        private void Look(Forwarder forwarder)
        {
            var connection = forwarder.Connection;
            if (connection.IsOver(_node.Now))
            {
                if (connection.Complaint != null)
                {
                    string text = $"the forwarder {connection.Endpoint} {connection.Complaint}";
                    _node.Report("key " + connection.Endpoint, text);
                }
                Detach(forwarder);
                _all.Remove(connection);
                _node.Sockets.Close(connection);
                double wait = connection.Complaint == null ? 0
                    : Math.Min(LookEvery * Math.Pow(2, _failures++), RetryMost);
                _node.Timers.Set(_node.Now + wait, () => _dialled.Remove(forwarder.Name));
            }
            else if (forwarder.IsAttached && forwarder.HeardAt + SilentAfter < _node.Now)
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

        private sealed class Forwarder
        {
            public string Name;
            public Connection Connection;
            public NodeId Id;
            public bool IsAttached;
            public HashSet<NodeId> Roster = new HashSet<NodeId>();
            public HashSet<NodeId> Page = new HashSet<NodeId>();
            public double AskAt = double.PositiveInfinity;
            public double HeardAt;
            public long Token;
        }
    }
}
