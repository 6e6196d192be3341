using System;
using System.Collections.Generic;
using System.Linq;
using ZmqAgents.Members;
using ZmqAgents.Wire;

namespace ZmqAgents.Nodes
{
    /// <summary>
    /// Asks the other hosts of a type which agents they have (SPEC.md section 13). Unsolicited claims are not enough
    /// for an agent with state: a caller may reach its new home first, which would start it empty.
    /// </summary>
    internal sealed class Censuses
    {
        private const double CheckSeconds = 0.25;

        /// <summary>How long a host that is connected may stay silent (SPEC.md section 8.6).</summary>
        private const double SilentSeconds = 120;

        private readonly Node _node;

        /// <summary>A host is asked again in each phase, since it may have been the home in between.</summary>
        private readonly Dictionary<Tuple<NodeId, Phase, string>, Question> _asked =
            new Dictionary<Tuple<NodeId, Phase, string>, Question>();
        private readonly Dictionary<long, Question> _open = new Dictionary<long, Question>();
        private long _lastToken;

        public Censuses(Node node)
        {
            _node = node;
        }

        /// <summary>Whether another host has yet to list its agents of the type. Asks those that are new.</summary>
        public bool Awaits(string type)
        {
            bool awaits = false;
            var hosts = _node.Table.Members.Where(one => one.NodeId != _node.Id && one.Types.ContainsKey(type));
            foreach (var host in hosts)
            {
                Question question;
                var key = Tuple.Create(host.NodeId, host.Phase, type);
                if (!_asked.TryGetValue(key, out question))
                {
                    var frame = new Census { Token = ++_lastToken, AgentType = type };
                    question = new Question { Host = host.NodeId, Frame = frame, At = _node.Now, PathAt = _node.Now };
                    _asked[key] = _open[frame.Token] = question;
                    Check(question);
                }
                awaits |= _open.ContainsKey(question.Frame.Token);
            }
            return awaits;
        }

        /// <summary>Ends the census with that token, if it is open.</summary>
        public void End(long token)
        {
            if (_open.Remove(token))
            {
                _node.Traffic.Host.Release();
            }
        }

        public void LinkLost(Peer peer)
        {
            foreach (var question in _open.Values.Where(one => one.Host == peer.Id))
            {
                question.IsSent = false;
            }
        }

        public void MembersChanged()
        {
            bool wasWaiting = _open.Count > 0;
            foreach (var gone in _asked.Where(one => _node.Table.Find(one.Value.Host) == null).ToList())
            {
                _asked.Remove(gone.Key);
                _open.Remove(gone.Value.Frame.Token);
            }
            if (wasWaiting)
            {
                _node.Traffic.Host.Release();  // the held messages may have another home now
            }
        }

        private void Check(Question question)
        {
            if (!_open.ContainsKey(question.Frame.Token))
            {
                return;
            }
            var peer = _node.Peers.Get(question.Host);
            question.PathAt = peer.HasPath ? _node.Now : question.PathAt;
            if (_node.HasWaited(question.PathAt, Homes.WaitSeconds + peer.Timing.Extra)
                || _node.HasWaited(question.At, SilentSeconds))
            {
                _node.Log($"{_node.Sync.LabelOf(peer.Id)} does not say which agents of type {question.Frame.AgentType} "
                    + "it has, so they may start here without their state");
                End(question.Frame.Token);
                return;
            }
            if (!question.IsSent)
            {
                question.IsSent = true;
                if (!peer.HasPath)
                {
                    _node.Dialling.Reach(peer);
                }
                _node.Peers.Send(peer, question.Frame);
            }
            _node.Timers.Set(_node.Now + CheckSeconds, () => Check(question));
        }

        private sealed class Question
        {
            public NodeId Host;
            public Census Frame;
            public bool IsSent;

            /// <summary>When it was first asked, and when there last was a path to its host.</summary>
            public double At, PathAt;
        }
    }
}
