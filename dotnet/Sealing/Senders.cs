using System.Collections.Generic;
using ZmqAgents.Wire;

namespace ZmqAgents.Sealing
{
    /// <summary>The last stamps of other nodes, by which a repeated or overtaken envelope is recognised.</summary>
    internal sealed class Senders
    {
        /// <summary>Twice a membership table. Beyond it, the longest silent sender is forgotten.</summary>
        private const int MaxSenders = 16384;

        private readonly Dictionary<NodeId, LinkedListNode<Sender>> _byId =
            new Dictionary<NodeId, LinkedListNode<Sender>>();
        private readonly LinkedList<Sender> _byLastUse = new LinkedList<Sender>();

        /// <summary>Records the stamp of an authentic message. Returns false if it has not risen on its path.</summary>
        public bool Admit(NodeId source, long path, long stamp, long nowUs)
        {
            LinkedListNode<Sender> entry;
            if (_byId.TryGetValue(source, out entry))
            {
                long last = entry.Value.LastOn(path);
                bool isClockSetBack = last > nowUs + Seals.MaxAgeUs; // the sender would be ignored until then
                if (stamp <= last && !isClockSetBack)
                {
                    return false;
                }
                if (isClockSetBack) // the stamps of its other paths lie in the future too
                {
                    entry.Value = new Sender { Id = source, First = stamp };
                }
                _byLastUse.Remove(entry);
            }
            else
            {
                entry = new LinkedListNode<Sender>(new Sender { Id = source, First = stamp });
                _byId.Add(source, entry);
            }
            entry.Value.Last[path] = stamp;
            _byLastUse.AddLast(entry);
            if (_byId.Count > MaxSenders)
            {
                _byId.Remove(_byLastUse.First.Value.Id);
                _byLastUse.RemoveFirst();
            }
            return true;
        }

        private sealed class Sender
        {
            public readonly Dictionary<long, long> Last = new Dictionary<long, long>();
            public NodeId Id;

            /// <summary>The stamp of its first envelope, which a path that is new must exceed.</summary>
            public long First;

            public long LastOn(long path)
            {
                long last;
                return Last.TryGetValue(path, out last) ? last : First;
            }
        }
    }
}
