using System;
using System.Collections.Generic;
using System.Linq;
using System.Threading.Tasks;
using ZmqAgents.Links;
using ZmqAgents.Members;
using ZmqAgents.Wire;

namespace ZmqAgents.Nodes
{
    /// <summary>
    /// Outgoing events (SPEC.md sections 8.5 and 8.6). Each is retained until its handlers have finished, and is resent
    /// if its process is lost. The events for one agent take one route at a time, so that they stay in order.
    /// Those that this process publishes for a stateless agent have no route: each goes to the host chosen for it.
    /// </summary>
    internal sealed class Publishing
    {
        private const int MaxLosses = 8;
        private const int MaxHeld = 8192;

        /// <summary>The pseudo-node at which events wait while their agents have no host.</summary>
        private static readonly NodeId Nowhere = default(NodeId);

        private readonly Node _node;
        private readonly Dictionary<NodeId, Outbox> _outboxes = new Dictionary<NodeId, Outbox>();
        private readonly Dictionary<string, Way> _ways = new Dictionary<string, Way>();
        private readonly Dictionary<NodeId, Queue<Waiting>> _publishers = new Dictionary<NodeId, Queue<Waiting>>();
        private int _held;
        private long _localNumber;

        public Publishing(Node node)
        {
            _node = node;
        }

        /// <summary>The number of unfinished events.</summary>
        public int Count => _held + _publishers.Values.Sum(waiting => waiting.Count)
            + _outboxes.Values.Sum(outbox => outbox.Sent.Count + outbox.Later.Count);

        public int LoadOf(NodeId node)
        {
            Outbox outbox;
            return _outboxes.TryGetValue(node, out outbox) ? outbox.Sent.Count : 0;
        }

        /// <summary>
        /// Publishes a local event whose recipients are set. The task completes when it has been sent.
        /// </summary>
        public void Publish(Event frame, TaskCompletionSource<bool> left) =>
            Admit(new Waiting { Frame = frame, Left = left }, turn: null);

        /// <summary>
        /// Whether an earlier event from that sender, with the same hops, has been forwarded to the agent and is
        /// unfinished.
        /// </summary>
        public bool IsUnderWay(Receipt origin, string agent) =>
            _ways.Count > 0 && _ways.ContainsKey(KeyOf(origin, agent));

        /// <summary>Forwards a received event to its recipient's location.</summary>
        public void SendOn(Receipt origin, string agent, Event frame)
        {
            var onward = For(frame, new[] { agent });
            onward.Hops++;
            Send(new Outgoing { Frame = onward, Origin = origin, Since = _node.Now });
        }

        /// <summary>Handles EVENT_DONE.</summary>
        public void Done(NodeId node, params long[] numbers)
        {
            Outbox outbox;
            if (!_outboxes.TryGetValue(node, out outbox))
            {
                return;
            }
            foreach (long number in numbers)
            {
                Outgoing sent;
                if (outbox.Sent.TryGetValue(number, out sent))
                {
                    outbox.Sent.Remove(number);
                    outbox.Load.Remove(sent.Weight);
                    Ended(node, sent);
                }
            }
            while (outbox.Later.Count > 0 && outbox.HasRoom(outbox.Next.Frame.Hops))
            {
                var next = outbox.Next;
                outbox.Later.Remove(next);
                Put(node, outbox, next);
            }
            AdmitWaiting(node);
        }

        /// <summary>Reroutes the events that were unfinished on the link, in order.</summary>
        public void LinkLost(Peer peer, HashSet<long> neverArrived)
        {
            Outbox outbox;
            if (!_outboxes.TryGetValue(peer.Id, out outbox))
            {
                return;
            }
            _outboxes.Remove(peer.Id);
            var ended = _ways.Where(way => way.Value.Node == peer.Id).ToList();
            ended.ForEach(way => _ways.Remove(way.Key));
            bool isOutOfReach = _node.OutOfReach.Includes(peer);
            bool hasOnlyWaited = isOutOfReach && outbox.Sent.Keys.All(neverArrived.Contains);
            foreach (var sent in outbox.Sent.OrderBy(one => one.Key).Select(one => one.Value).Concat(outbox.Later))
            {
                if (hasOnlyWaited)
                {
                    ResendUnlessOverdue(sent, peer);
                }
                else
                {
                    sent.StuckSince = isOutOfReach ? _node.Now : double.PositiveInfinity;
                    ResendAfterLoss(sent);
                }
            }
            ended.ForEach(way => Release(way.Value));
            if (isOutOfReach)
            {
                RefuseOverduePublishers(peer, hasOnlyWaited);
            }
            AdmitWaiting(peer.Id);
        }

        /// <summary>Retries the events that are waiting for a host.</summary>
        public void MembersChanged()
        {
            foreach (var way in _ways.Where(one => one.Value.Node == null && Locate(one.Value.Agent) != null).ToList())
            {
                _ways.Remove(way.Key);
                Release(way.Value);
            }
            AdmitWaiting(Nowhere);
        }

        public void End()
        {
            foreach (var publisher in _publishers.Values.SelectMany(waiting => waiting))
            {
                publisher.Left.TrySetException(new CallEndedException(Fate.Closed, "this process has stopped"));
            }
            var stuck = _outboxes.Where(one => _node.Peers.Find(one.Key)?.HasPath == false)
                .SelectMany(one => one.Value.Sent.Values.Concat(one.Value.Later));
            foreach (var one in stuck.Concat(_ways.Values.SelectMany(way => way.Held)).Where(own => own.Origin == null))
            {
                Bury(one, "this process has stopped");
            }
        }

        private void ResendAfterLoss(Outgoing one)
        {
            if (one.Frame.Losses >= MaxLosses)
            {
                Bury(one, "the link with its home was lost each time");
                return;
            }
            one.Frame = (Event)one.Frame.Clone();
            one.Frame.Losses++;
            one.Since = _node.Now;
            Send(one);
        }

        /// <summary>Counts no loss, since the event has not left this process and can't have crashed another.</summary>
        private void ResendUnlessOverdue(Outgoing one, Peer peer)
        {
            one.StuckSince = Math.Min(one.StuckSince, _node.Now);
            if (_node.OutOfReach.IsOverdue(one.StuckSince))
            {
                Bury(one, _node.OutOfReach.Explain(peer));
                return;
            }
            one.Since = _node.Now;
            Send(one);
        }

        /// <summary>Without this, a publisher would wait out the limit once for each window of events ahead.</summary>
        private void RefuseOverduePublishers(Peer peer, bool hasOnlyWaited)
        {
            Queue<Waiting> waiting;
            if (!_publishers.TryGetValue(peer.Id, out waiting))
            {
                return;
            }
            foreach (var one in waiting)
            {
                one.StuckSince = hasOnlyWaited ? Math.Min(one.StuckSince, _node.Now) : _node.Now;
            }
            while (waiting.Count > 0 && _node.OutOfReach.IsOverdue(waiting.Peek().StuckSince))
            {
                var one = waiting.Dequeue();
                one.Left.TrySetException(new UndeliverableException(
                    $"could not publish to {one.Frame.TopicType}/{one.Frame.TopicSource}: "
                    + _node.OutOfReach.Explain(peer)));
            }
            if (waiting.Count == 0)
            {
                _publishers.Remove(peer.Id);
            }
        }

        /// <summary>Sends the event, or queues it at the first of its destinations that has no capacity.</summary>
        private void Admit(Waiting one, NodeId? turn)
        {
            var places = PlacesOf(one.Frame);
            if (RefuseIfOverdue(one, places))
            {
                return;
            }
            foreach (var place in places)
            {
                var node = place ?? Nowhere;
                if (!HasRoom(node) || (node != turn && _publishers.ContainsKey(node)))
                {
                    Queue<Waiting> waiting;
                    if (!_publishers.TryGetValue(node, out waiting))
                    {
                        _publishers.Add(node, waiting = new Queue<Waiting>());
                    }
                    waiting.Enqueue(one);
                    return;
                }
            }
            Send(new Outgoing { Frame = one.Frame, Since = _node.Now }, places);
            one.Left.TrySetResult(true);
        }

        /// <summary>Fails the event if a recipient's forwarder has been away for too long.</summary>
        private bool RefuseIfOverdue(Waiting one, NodeId?[] places)
        {
            for (int i = 0; i < places.Length; i++)
            {
                string agent = one.Frame.Recipients[i];
                if (_node.Outage.IsOverdue(places[i], agent))
                {
                    one.Left.TrySetException(new UndeliverableException(
                        $"could not publish to {agent}: it can be reached only through a forwarder, and none has "
                        + $"responded for {_node.Outage.WaitSeconds} s. Restart the forwarder"));
                    return true;
                }
            }
            return false;
        }

        /// <summary>Sends waiting events, since the node may have capacity again.</summary>
        private void AdmitWaiting(NodeId node)
        {
            Queue<Waiting> waiting;
            while (_publishers.TryGetValue(node, out waiting) && HasRoom(node))
            {
                var one = waiting.Dequeue();
                if (waiting.Count == 0)
                {
                    _publishers.Remove(node);
                }
                Admit(one, turn: node);
            }
        }

        private bool HasRoom(NodeId node)
        {
            Outbox outbox;
            return node == Nowhere ? _held < MaxHeld : !_outboxes.TryGetValue(node, out outbox) || outbox.HasRoom(0);
        }

        private void Send(Outgoing one) => Send(one, PlacesOf(one.Frame));

        private void Send(Outgoing one, NodeId?[] places)
        {
            var groups = new Dictionary<NodeId, List<string>>();
            for (int i = 0; i < places.Length; i++)
            {
                string agent = one.Frame.Recipients[i];
                var node = RouteOrHold(one, agent, places[i]);
                if (node == null)
                {
                    continue;
                }
                List<string> agents;
                if (!groups.TryGetValue(node.Value, out agents))
                {
                    groups.Add(node.Value, agents = new List<string>());
                }
                agents.Add(agent);
            }
            foreach (var group in groups)
            {
                Send(group.Key, one.With(For(one.Frame, group.Value.ToArray())));
            }
        }

        /// <summary>Returns the node to which the event goes for one recipient, or holds it and returns null.</summary>
        private NodeId? RouteOrHold(Outgoing one, string agent, NodeId? place)
        {
            Way way;
            string key = KeyOf(one.Origin, agent);
            if (_ways.TryGetValue(key, out way) && way.Held.Count > 0)
            {
                Hold(way, one, agent); // it must not overtake those
                return null;
            }
            if (one.Origin == null && place != null && _node.Homes.IsStateless(agent))
            {
                return place;
            }
            if (way == null)
            {
                way = Open(key, agent, place);
            }
            // When the agent has moved, a forwarded event follows its predecessors, and our own waits for their end.
            if (way.Node == null || (way.Node != place && one.Origin == null))
            {
                Hold(way, one, agent);
                return null;
            }
            way.Unfinished++;
            return way.Node;
        }

        private Way Open(string key, string agent, NodeId? place)
        {
            var way = new Way { Agent = agent, Node = place };
            _ways.Add(key, way);
            if (place == null)
            {
                _node.Timers.Set(_node.Now + ForwarderOutage.LookEvery, () => GiveUp(key, way));
            }
            return way;
        }

        private void Send(NodeId node, Outgoing one)
        {
            one.Weight = Windows.Weigh(one.Frame);
            Outbox outbox;
            if (!_outboxes.TryGetValue(node, out outbox))
            {
                _outboxes.Add(node, outbox = new Outbox());
            }
            if (outbox.HasRoom(one.Frame.Hops))
            {
                Put(node, outbox, one);
            }
            else
            {
                outbox.Later.Add(one);
            }
        }

        private void Put(NodeId node, Outbox outbox, Outgoing one)
        {
            outbox.Load.Add(one.Weight);
            if (node == _node.Id)
            {
                long number = ++_localNumber;
                outbox.Sent.Add(number, one);
                var receipt = new Receipt { Left = one.Frame.Recipients.Length, Hops = one.Frame.Hops };
                receipt.Ended = () => Done(node, number);
                _node.Traffic.Arrivals.Take(receipt, one.Frame);
                return;
            }
            var peer = _node.Peers.Get(node);
            if (!peer.HasPath)
            {
                _node.Dialling.Reach(peer);
            }
            outbox.Sent.Add(_node.Peers.Send(peer, one.Frame, one.Weight), one);
        }

        private void Hold(Way way, Outgoing one, string agent)
        {
            way.Held.Enqueue(one.With(For(one.Frame, new[] { agent })));
            _held++;
        }

        private void Release(Way way)
        {
            _held -= way.Held.Count;
            foreach (var one in way.Held)
            {
                Send(one);
            }
        }

        /// <summary>Drops the events that have waited too long for a host or a forwarder, as dead letters.</summary>
        private void GiveUp(string key, Way way)
        {
            Way known;
            if (!_ways.TryGetValue(key, out known) || known != way)
            {
                return;
            }
            var outage = _node.Outage;
            if (outage.HasStrandedHost(way.Agent))
            {
                way.StrandedAt = _node.Now;
                if (!_node.Forwarders.IsAttached)
                {
                    Expire(way, outage.WaitSeconds, $"it has waited {outage.WaitSeconds} s for a forwarder");
                }
            }
            else if (way.StrandedAt + Homes.WaitSeconds <= _node.Now)
            {
                Expire(way, Homes.WaitSeconds, "no process hosts its type");
            }
            if (way.Held.Count == 0)
            {
                _ways.Remove(key);
            }
            else
            {
                _node.Timers.Set(_node.Now + ForwarderOutage.LookEvery, () => GiveUp(key, way));
            }
            AdmitWaiting(Nowhere);
        }

        private void Expire(Way way, double seconds, string reason)
        {
            while (way.Held.Count > 0 && way.Held.Peek().Since + seconds <= _node.Now)
            {
                _held--;
                Bury(way.Held.Dequeue(), reason);
            }
        }

        private void Ended(NodeId node, Outgoing one)
        {
            foreach (string agent in one.Frame.Recipients)
            {
                Way way;
                string key = KeyOf(one.Origin, agent);
                if (!_ways.TryGetValue(key, out way) || way.Node != node)
                {
                    continue; // it took no route; a later event may be waiting for a host
                }
                way.Unfinished--;
                if (way.Unfinished == 0)
                {
                    _ways.Remove(key);
                    Release(way);
                }
            }
            Finish(one);
        }

        private void Bury(Outgoing one, string reason)
        {
            _node.Report("dead "
                + one.Frame.TopicType,
                $"an event of topic {one.Frame.TopicType}/{one.Frame.TopicSource} does not reach "
                + $"{string.Join(", ", one.Frame.Recipients)}: {reason}");
            Finish(one);
        }

        /// <summary>Notifies the previous hop, if there is one.</summary>
        private void Finish(Outgoing one)
        {
            for (int i = 0; one.Origin != null && i < one.Frame.Recipients.Length; i++)
            {
                _node.Traffic.Arrivals.Finish(one.Origin);
            }
        }

        private NodeId?[] PlacesOf(Event frame) => Array.ConvertAll(frame.Recipients, Locate);

        private NodeId? Locate(string agent) => _node.Traffic.Calls.Locate(agent, isNested: false);

        /// <summary>Local events and forwarded ones have separate routes.</summary>
        private static string KeyOf(Receipt origin, string agent) =>
            origin == null ? agent : agent + "\n" + origin.Peer?.Id + " " + origin.Hops;

        private static Event For(Event frame, string[] recipients)
        {
            var copy = (Event)frame.Clone();
            copy.Recipients = recipients;
            return copy;
        }

        /// <summary>An event whose publisher is waiting for it to be sent.</summary>
        private sealed class Waiting
        {
            public Event Frame;
            public TaskCompletionSource<bool> Left;

            /// <summary>As <see cref="Outgoing.StuckSince"/>.</summary>
            public double StuckSince = double.PositiveInfinity;
        }

        /// <summary>An event that has been sent, or is queued.</summary>
        private sealed class Outgoing
        {
            public Event Frame;
            public Receipt Origin;
            public long Weight;
            public double Since;

            /// <summary>When a link was first reset for lack of a path while the event waited for it.</summary>
            public double StuckSince = double.PositiveInfinity;

            public Outgoing With(Event frame) =>
                new Outgoing { Frame = frame, Origin = Origin, Since = Since, StuckSince = StuckSince };
        }

        /// <summary>
        /// The current route of one agent's events, and the events held until those on it have finished.
        /// </summary>
        private sealed class Way
        {
            public string Agent;

            /// <summary>Null while the agent's type has no host.</summary>
            public NodeId? Node;
            public int Unfinished;

            /// <summary>When the type last had a stranded host. The wait for another one starts then.</summary>
            public double StrandedAt = double.NegativeInfinity;
            public readonly Queue<Outgoing> Held = new Queue<Outgoing>();
        }

        /// <summary>
        /// The unfinished events at one node, by number, and those waiting for capacity in its window.
        /// </summary>
        private sealed class Outbox
        {
            public readonly Dictionary<long, Outgoing> Sent = new Dictionary<long, Outgoing>();
            public readonly List<Outgoing> Later = new List<Outgoing>();
            public Load Load;

            /// <summary>Events with the most hops are sent first.</summary>
            public Outgoing Next => Later.OrderByDescending(one => one.Frame.Hops).First();

            /// <summary>
            /// A forwarded event is always admitted if none with at least as many hops is unfinished.
            /// </summary>
            public bool HasRoom(long hops) => Load.Fits(Windows.Events, Windows.EventBytes)
                || (hops > 0 && !Sent.Values.Any(one => one.Frame.Hops >= hops));
        }
    }
}
