using System;
using System.Collections.Concurrent;
using System.Linq;
using System.Threading;
using System.Threading.Tasks;
using ZmqAgents.Wire;

namespace ZmqAgents.Testing
{
    /// <summary>What a <see cref="TestCluster"/> keeps from one runtime to the next.</summary>
    internal sealed class TestStore
    {
        public readonly ConcurrentDictionary<AgentId, string> States = new ConcurrentDictionary<AgentId, string>();
        public readonly ConcurrentQueue<Event> Events = new ConcurrentQueue<Event>();

        /// <summary>The responses to calls that may be repeated, by agent, message id and content.</summary>
        public readonly ConcurrentDictionary<Tuple<string, string, string>, Frame> Outcomes =
            new ConcurrentDictionary<Tuple<string, string, string>, Frame>();

        /// <summary>The ids that stand for one message, by agent, message id and type name.</summary>
        public readonly ConcurrentDictionary<Tuple<string, string, string>, bool> UsedIds =
            new ConcurrentDictionary<Tuple<string, string, string>, bool>();

        public readonly ConcurrentDictionary<Tuple<AgentId, string>, Job> Jobs =
            new ConcurrentDictionary<Tuple<AgentId, string>, Job>();

        public readonly ConcurrentDictionary<Tuple<AgentId, string>, TestReminder> Reminders =
            new ConcurrentDictionary<Tuple<AgentId, string>, TestReminder>();

        /// <summary>What tells a repetition from another message with the same id.</summary>
        public static string ContentOf(Request request) =>
            request.TypeName + " " + Convert.ToBase64String(request.Payload.ToArray());

        /// <summary>Empty for a new agent.</summary>
        public string StateOf(AgentId agent)
        {
            string json;
            return States.TryGetValue(agent, out json) ? json : "";
        }

        /// <summary>Returns whether it existed.</summary>
        public bool CancelReminder(Tuple<AgentId, string> key)
        {
            TestReminder ended;
            return Reminders.TryRemove(key, out ended);
        }

        internal sealed class Job
        {
            public readonly TaskCompletionSource<Frame> Outcome =
                new TaskCompletionSource<Frame>(TaskCreationOptions.RunContinuationsAsynchronously);

            public string Content;
            public CancellationTokenSource Cancellation;
        }
    }
}
