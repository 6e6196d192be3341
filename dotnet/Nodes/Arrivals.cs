using System;
using System.Collections.Generic;
using System.Linq;
using ZmqAgents.Links;
using ZmqAgents.Wire;

namespace ZmqAgents.Nodes
{
    /// <summary>Tracks a received event until all its recipients have handled it.</summary>
    internal sealed class Receipt
    {
        /// <summary>The previous hop; null if this process has published it.</summary>
        public Peer Peer;
        public long Number;
        public long Weight;
        public long Hops;
        public int Left;
        public Action Ended;
    }

    /// <summary>Local and remote events for the agents of this process (SPEC.md sections 8.5 and 8.6).</summary>
    internal sealed class Arrivals
    {
        private const double Remembered = 60;
        private const int MaxRemembered = 16384;
        private const int MaxHops = 8;

        private readonly Node _node;
        private readonly Dictionary<Tuple<Peer, long>, Receipt> _receipts =
            new Dictionary<Tuple<Peer, long>, Receipt>();
        private readonly Dictionary<Peer, Load> _loads = new Dictionary<Peer, Load>();
        private readonly Dictionary<string, Part> _running = new Dictionary<string, Part>();

        /// <summary>
        /// Senders and agents of events that this node leaves unfinished. The sender retries them when this node has
        /// gone, so forwarding a later one would let it overtake them.
        /// </summary>
        private readonly HashSet<Tuple<Peer, string>> _abandoned = new HashSet<Tuple<Peer, string>>();
        private HashSet<string> _seen = new HashSet<string>();
        private HashSet<string> _seenBefore = new HashSet<string>();
        private HashSet<string> _repeated = new HashSet<string>();
        private double _turnedAt;

        public Arrivals(Node node)
        {
            _node = node;
        }

        public Receipt Register(Peer peer, long number, Event frame, long payloadBytes)
        {
            var receipt = new Receipt
            {
                Peer = peer,
                Number = number,
                Weight = Windows.Weigh(frame) - frame.Payload.Count + payloadBytes,
                Hops = frame.Hops,
                Left = frame.Recipients.Length,
            };
            Load load;
            _loads.TryGetValue(peer, out load);
            if (frame.Hops > 0)
            {
                load.Add(receipt.Weight); // it may have been admitted only because of its hops
            }
            else
            {
                load.Admit(receipt.Weight, Windows.Events, Windows.EventBytes);
            }
            _loads[peer] = load;
            _receipts.Add(Tuple.Create(peer, number), receipt);
            return receipt;
        }

        public Receipt Find(Peer peer, long number) => _receipts[Tuple.Create(peer, number)];

        /// <summary>Dispatches the event to each recipient, or forwards it to the recipient's location.</summary>
        public void Take(Receipt receipt, Event frame)
        {
            foreach (string agent in frame.Recipients)
            {
                Take(receipt, agent, frame);
            }
        }

        /// <summary>The handler has ended.</summary>
        public void Ended(Receipt receipt, string agent, Event frame)
        {
            Part part;
            string name = PartOf(frame, agent);
            if (_running.TryGetValue(name, out part))
            {
                _running.Remove(name);
                part.Copies.ForEach(Finish);
            }
            Finish(receipt);
        }

        /// <summary>Marks the event as finished for one more recipient.</summary>
        public void Finish(Receipt receipt)
        {
            if (--receipt.Left > 0)
            {
                return;
            }
            receipt.Ended?.Invoke();
            if (!IsAwaited(receipt))
            {
                return;
            }
            _receipts.Remove(Tuple.Create(receipt.Peer, receipt.Number));
            var load = _loads[receipt.Peer];
            load.Remove(receipt.Weight);
            _loads[receipt.Peer] = load;
            receipt.Peer.Done.Add(receipt.Number);
            _node.Peers.Touch(receipt.Peer);
        }

        /// <summary>The running handlers are about to be cancelled.</summary>
        public void AbandonRunning() => _abandoned.UnionWith(_running.Values.Where(part => IsAwaited(part.Receipt))
            .Select(part => Tuple.Create(part.Receipt.Peer, part.Agent)));

        /// <summary>The peer's events are still handled, but no EVENT_DONE is sent.</summary>
        public void LinkLost(Peer peer)
        {
            _loads.Remove(peer);
            _abandoned.RemoveWhere(one => one.Item1 == peer);
            foreach (var key in _receipts.Keys.Where(key => key.Item1 == peer).ToList())
            {
                _receipts.Remove(key);
            }
        }

        /// <summary>Whether the event came from a peer, over a link that has not been reset since.</summary>
        private bool IsAwaited(Receipt receipt)
        {
            Receipt known;
            return _receipts.TryGetValue(Tuple.Create(receipt.Peer, receipt.Number), out known) && known == receipt;
        }

        /// <summary>
        /// Whether the recipient is handling or has handled this event. Only forwarded or resent events can be
        /// duplicates.
        /// </summary>
        private bool IsCopy(Event frame, string part, Receipt receipt)
        {
            if (_node.Now > _turnedAt + Remembered || _seen.Count > MaxRemembered + _running.Count)
            {
                _turnedAt = _node.Now;
                _seenBefore = _seen;
                _seen = new HashSet<string>(_running.Keys);
                _repeated = new HashSet<string>(_repeated.Where(_seenBefore.Contains));
            }
            if (frame.Losses > 0)
            {
                _repeated.Add(part);
            }
            else if (frame.Hops == 0 && !_repeated.Contains(part))
            {
                return false;
            }
            Part running;
            if (_running.TryGetValue(part, out running))
            {
                running.Copies.Add(receipt);
                return true;
            }
            if (!_seen.Contains(part) && !_seenBefore.Contains(part))
            {
                return false;
            }
            Finish(receipt);
            return true;
        }

        private void Take(Receipt receipt, string agent, Event frame)
        {
            string part = PartOf(frame, agent);
            if (IsCopy(frame, part, receipt)
                || _node.Traffic.Host.Holds(agent, null, () => Take(receipt, agent, frame)))
            {
                return;
            }
            if (_abandoned.Count > 0 && _abandoned.Contains(Tuple.Create(receipt.Peer, agent)))
            {
                return;
            }
            bool isHere = _node.Traffic.IsHere(agent);
            if (isHere && !_node.Traffic.Publishing.IsUnderWay(receipt, agent))
            {
                _running[part] = new Part { Receipt = receipt, Agent = agent };
                _seen.Add(part);
                _node.Traffic.Host.Handle(receipt, agent, frame);
            }
            else if (frame.Hops >= MaxHops)
            {
                _node.Report("hops",
                    $"an event for {agent} was sent on too often: the processes disagree about its home");
                Finish(receipt);
            }
            else if (isHere || receipt.Peer == null)
            {
                _node.Traffic.Publishing.SendOn(receipt, agent, frame);
            }
            else
            {
                Redirect(receipt, agent, frame);
            }
        }

        /// <summary>
        /// Forwards the event for an agent that is not here, and sends the agent's location to the previous hop.
        /// </summary>
        private void Redirect(Receipt receipt, string agent, Event frame)
        {
            var place = _node.Traffic.PlaceOf(agent);
            if (place != null)
            {
                _node.Traffic.Claims.Disclaim(agent);
                _node.Peers.Send(receipt.Peer, new Moved { Agent = agent, Node = place.Value });
            }
            else if (_node.Own.Phase == Phase.Leaving && _node.Table.Find(receipt.Peer.Id)?.Phase == Phase.Active)
            {
                _abandoned.Add(Tuple.Create(receipt.Peer, agent));
                return;
            }
            _node.Traffic.Publishing.SendOn(receipt, agent, frame);
        }

        private static string PartOf(Event frame, string agent) =>
            string.Join("\n", frame.Token ?? frame.MessageId, frame.TopicType, frame.TopicSource, frame.Sender, agent);

        /// <summary>The delivery of one event to one recipient, and the duplicates that arrived meanwhile.</summary>
        private sealed class Part
        {
            public Receipt Receipt;
            public string Agent;
            public readonly List<Receipt> Copies = new List<Receipt>();
        }
    }
}
