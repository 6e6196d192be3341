using System;
using System.Collections.Generic;
using System.Linq;
using System.Threading.Tasks;
using ZmqAgents.Members;
using ZmqAgents.Nodes;
using ZmqAgents.Wire;

namespace ZmqAgents.Hosting
{
    /// <summary>
    /// Moves the states of a leaving process's agents to their next homes (SPEC.md section 13). It runs on the
    /// node's thread.
    /// </summary>
    /// <remarks>
    /// An idle agent does not wait for the busy ones. One slow handler would use up the grace period, and a process is
    /// often killed when that ends.
    /// </remarks>
    internal sealed class HandOff
    {
        private const int AtOnce = 256;
        private const double RetrySeconds = 0.25, ListSeconds = 0.1;
        private const double GossipSeconds = 2.5;  // news of a new member can take two heartbeats to arrive

        private readonly Node _node;
        private readonly Host _host;
        private readonly HashSet<Resident> _moving = new HashSet<Resident>();

        /// <summary>The moving agents that count towards <see cref="AtOnce"/>: all but the stalled ones.</summary>
        private readonly HashSet<Resident> _turns = new HashSet<Resident>();
        private Queue<Resident> _next = new Queue<Resident>();
        private double _listAt;
        private double _movedAt;
        private double _lastChanceAt;
        private bool _isLastChance;

        public HandOff(Node node, Host host)
        {
            _node = node;
            _host = host;
        }

        /// <summary>Begins to move the agents that are ready.</summary>
        public void Advance()
        {
            if (_next.Count == 0 && _listAt <= _node.Now)
            {
                _listAt = _node.Now + ListSeconds;
                _next = new Queue<Resident>(_host.Keepers.Where(IsReady));
            }
            if (_turns.Count >= AtOnce && _next.Count > 0)
            {
                _turns.RemoveWhere(IsStalled);
            }
            while (_turns.Count < AtOnce && _next.Count > 0)
            {
                Move(_next.Dequeue());
            }
        }

        /// <summary>
        /// Advances once the handlers are stopped, when no agent can stay. Returns whether the hand-off is over: all
        /// agents are gone, or it is past <paramref name="end"/> and states have stopped moving.
        /// </summary>
        public bool Finish(double end)
        {
            if (!_isLastChance)
            {
                _isLastChance = true;
                _lastChanceAt = _node.Now;
                _listAt = 0;
            }
            Advance();
            if (_host.Keepers.Any() && _node.Now < Math.Max(end, _movedAt + Homes.WaitSeconds))
            {
                return false;
            }
            foreach (var resident in _host.Keepers)
            {
                ReportLoss(resident, "the time for the shutdown was over" + (resident.Adopter == null ? ""
                    : $" before {_node.Sync.LabelOf(resident.Adopter.Value)} confirmed that it has the state"));
            }
            _moving.Clear();
            _turns.Clear();
            _next.Clear();
            _host.GiveUp();
            return true;
        }

        /// <summary>Begins to move the agent if it is ready, however many others are moving.</summary>
        public void Move(Resident resident)
        {
            // An agent has no home while the other hosts disagree about its policy.
            if (!IsReady(resident) || (!_isLastChance && _node.Homes.Find(resident.Id) == null))
            {
                return;
            }
            resident.Stage = Stage.Moving;
            _moving.Add(resident);
            _turns.Add(resident);
            _movedAt = _node.Now;
            ArraySegment<byte>? state = null;
            string problem = null;
            var saving = resident.Run(async () =>
            {
                try
                {
                    state = await _host.SaveState(resident);
                }
                catch (Exception error) // the agent may throw anything
                {
                    problem = error.Message;
                }
            });
            After(saving, resident, () =>
            {
                if (state == null)
                {
                    End(resident, problem);
                    return;
                }
                Send(resident, state.Value);
            });
        }

        private bool IsReady(Resident resident) => resident.Stage == Stage.Serving && !resident.IsRetired
            && (_isLastChance || (resident.Running == 0 && _node.Homes.HasOtherHosts(resident.Type.Name)));

        /// <summary>Whether its state waits for a path to its next home, which may never come.</summary>
        private bool IsStalled(Resident resident) =>
            resident.Adopter != null && _node.Peers.Find(resident.Adopter.Value)?.HasPath == false;

        private void Send(Resident resident, ArraySegment<byte> state)
        {
            var home = _node.Homes.Find(resident.Id);
            long largest = home == null ? 0 : _node.Table.Find(home.Value).MaxPayloadBytes;
            if (home == null)
            {
                FindNoHome(resident, state);
            }
            else if (largest > 0 && state.Count > largest)
            {
                End(resident, $"its state has {state.Count} bytes, over {largest}");
            }
            else
            {
                var frame = new AgentOperation { Operation = Operations.Adopt, Agent = resident.Id, Payload = state };
                var call = new Call { Peer = home, Frame = frame };
                resident.Adopter = home;
                _node.Traffic.Calls.Begin(call);
                After(call.Answer.Task, resident, () => Answered(resident, state, call));
            }
        }

        private void FindNoHome(Resident resident, ArraySegment<byte> state)
        {
            if (!_isLastChance)  // its next home has just gone, and a handler here may still need the agent
            {
                _moving.Remove(resident);
                _turns.Remove(resident);
                resident.Stage = Stage.Serving;
                _host.Release(resident.Id);
            }
            else if (MayGetSuccessor(resident.Type.Name))
            {
                Retry(resident, state);  // a deploy may stop this process before it hears that its successor is ready
            }
            else
            {
                End(resident, _node.Homes.Conflict(resident.Id) ?? "no other process hosts its type");
            }
        }

        /// <summary>Whether a host of the type is joining, or another member may yet tell of a new one.</summary>
        private bool MayGetSuccessor(string type) => _node.Table.Members.Any(one =>
            (one.Phase == Phase.Joining && one.Types.ContainsKey(type))
            || (one.Phase == Phase.Active && _node.Now < _lastChanceAt + GossipSeconds));

        private void Answered(Resident resident, ArraySegment<byte> state, Call call)
        {
            resident.Adopter = null;
            bool isLinkLost = call.Answer.Task.Exception != null;
            var error = isLinkLost ? null : call.Answer.Task.Result as Error;
            if (isLinkLost || error?.Code == (long)ErrorCode.Undeliverable || error?.Code == (long)ErrorCode.Cancelled)
            {
                Retry(resident, state);
                return;
            }
            string reason = error?.Code == (long)ErrorCode.Moved ? "The agent is active there already." : error?.Text;
            End(resident, error == null ? null : $"{call.Answerer} did not take it. {reason}");
        }

        private void Retry(Resident resident, ArraySegment<byte> state) =>
            After(Task.Delay(TimeSpan.FromSeconds(RetrySeconds)), resident, () => Send(resident, state));

        private void End(Resident resident, string problem)
        {
            if (problem != null)
            {
                ReportLoss(resident, problem);
            }
            _moving.Remove(resident);
            _turns.Remove(resident);
            _movedAt = _node.Now;
            if (!resident.IsRetired)  // else it has yielded to a duplicate meanwhile
            {
                _host.LetGo(resident);
            }
            Advance();
        }

        private void ReportLoss(Resident resident, string problem) =>
            _node.Log($"what {resident.Id} knew ends with this process: {problem}");

        /// <summary>Continues on the node's thread, unless the time for the move is over by then.</summary>
        private void After(Task task, Resident resident, Action next) =>
            task.ConfigureAwait(false).GetAwaiter().OnCompleted(() => _node.Post(() =>
            {
                if (_moving.Contains(resident))
                {
                    next();
                }
            }));
    }
}
