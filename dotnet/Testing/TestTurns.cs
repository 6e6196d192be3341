using System.Collections.Generic;
using System.Linq;
using System.Threading.Tasks;
using ZmqAgents.Hosting;
using ZmqAgents.Wire;

namespace ZmqAgents.Testing
{
    /// <summary>
    /// Gives each durable agent one message at a time, in order. It refuses a message that would close a cycle of
    /// waits, which it finds by the lineage (SPEC.md section 8.2).
    /// </summary>
    internal sealed class TestTurns
    {
        /// <summary>In the order of arrival. The first of each agent is running.</summary>
        private readonly List<Turn> _turns = new List<Turn>();
        private long _lastId;

        public static Error Deadlock(string agent) => Errors.Raised(
            "zmqagents.errors.DeadlockError",
            $"deadlock: the handler of {agent} waits, directly or not, for the sender of this message, and a "
            + "DurableAgent is not re-entrant. Publish an event or submit a job instead of waiting");

        /// <summary>Queues the message. Returns null if that would be a deadlock.</summary>
        public Turn Enter(Request request)
        {
            lock (_turns)
            {
                if (WaitsForSender(request.Agent, request))
                {
                    return null;
                }
                _lastId++;
                var turn = new Turn { Id = _lastId.ToString("x"), Agent = request.Agent, Callers = CallersOf(request) };
                _turns.Add(turn);
                Running(turn.Agent).Begun.TrySetResult(true);
                return turn;
            }
        }

        public void Leave(Turn turn)
        {
            lock (_turns)
            {
                _turns.Remove(turn);
                Running(turn.Agent)?.Begun.TrySetResult(true);
            }
        }

        /// <summary>Whether the agent's running handler waits, directly or not, for the request's sender.</summary>
        public bool WaitsForSender(string agent, Request request)
        {
            lock (_turns)
            {
                var running = Running(agent);
                return running != null && WaitsFor(running, CallersOf(request));
            }
        }

        private static string[] CallersOf(Request request)
        {
            string lineage = null;
            request.Context?.TryGetValue(HandlerScope.LineageKey, out lineage);
            return lineage?.Split(' ') ?? new string[0];
        }

        private Turn Running(string agent) => _turns.Find(one => one.Agent == agent);

        private bool WaitsFor(Turn running, string[] callers)
        {
            var awaited = new List<Turn> { running };
            for (int i = 0; i < awaited.Count; i++)
            {
                string id = awaited[i].Id;
                if (callers.Contains(id))
                {
                    return true;
                }
                var callees = _turns.Where(one => one.Callers.Contains(id));
                awaited.AddRange(callees.Select(one => Running(one.Agent)).Except(awaited).ToList());
            }
            return false;
        }

        internal sealed class Turn
        {
            public readonly TaskCompletionSource<bool> Begun =
                new TaskCompletionSource<bool>(TaskCreationOptions.RunContinuationsAsynchronously);

            public string Id;
            public string Agent;

            /// <summary>The ids of the turns that wait for this one.</summary>
            public string[] Callers;

            /// <summary>The lineage of its handler's calls.</summary>
            public string Lineage => string.Join(" ", Callers.Concat(new[] { Id }));
        }
    }
}
