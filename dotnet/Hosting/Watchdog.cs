using System.Collections.Generic;
using System.Linq;
using System.Threading.Tasks;
using ZmqAgents.Nodes;

namespace ZmqAgents.Hosting
{
    /// <summary>Warns if code blocks an agent's scheduler, as <c>.Result</c> does for good.</summary>
    /// <remarks>
    /// While the agent has messages, an empty task is queued on its scheduler at each check. The agent is blocked if
    /// that probe still waits at the next check, and no handler has begun or ended. So a long await causes no warning,
    /// and neither does a long queue. Hiding the scheduler from the handler would avoid the block, but its tasks would
    /// then race on the agent's state.
    /// </remarks>
    internal sealed class Watchdog
    {
        private const double CheckSeconds = 5;

        private readonly Node _node;
        private readonly Resident _resident;
        private readonly LinkedList<Handler> _running = new LinkedList<Handler>(); // also the lock of _hasAdvanced
        private bool _hasAdvanced;
        private bool _isWatching;
        private Task _probe = Task.CompletedTask;

        public Watchdog(Node node, Resident resident)
        {
            _node = node;
            _resident = resident;
        }

        /// <summary>Notes that a handler begins. Pass the result to <see cref="End"/>.</summary>
        public LinkedListNode<Handler> Begin(Handler handler)
        {
            lock (_running)
            {
                _hasAdvanced = true;
                return _running.AddLast(handler);
            }
        }

        public void End(LinkedListNode<Handler> entry)
        {
            lock (_running)
            {
                _hasAdvanced = true;
                _running.Remove(entry);
            }
        }

        /// <summary>Watches until the agent is idle. Call it on the node's thread.</summary>
        public void Watch()
        {
            if (!_isWatching)
            {
                _isWatching = true;
                _node.Timers.Set(_node.Time + CheckSeconds, Check);
            }
        }

        private void Check()
        {
            _isWatching = false;
            if (_resident.Running == 0)
            {
                return;
            }
            bool hasAdvanced;
            lock (_running)
            {
                hasAdvanced = _hasAdvanced;
                _hasAdvanced = false;
            }
            if (_probe.IsCompleted)
            {
                _probe = _resident.Run(() => Task.CompletedTask);
            }
            else if (!hasAdvanced)
            {
                Warn();
            }
            Watch();
        }

        private void Warn()
        {
            string culprits;
            lock (_running)
            {
                culprits = string.Join(" or ", _running.Select(handler => handler.ToString()).Distinct());
            }
            if (culprits == "")
            {
                culprits = "code outside its handlers, or by a full thread pool";
            }
            _node.Report("blocked " + culprits,
                $"{_resident.PublicId} has been blocked for over {CheckSeconds} s by {culprits}. In an agent, "
                + ".Result and .Wait() may never return: use await, or move such code into Task.Run");
        }
    }
}
