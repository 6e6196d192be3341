using System;
using System.Collections.Generic;
using System.Threading;
using System.Threading.Tasks;
using ZmqAgents.Nodes;
using ZmqAgents.Wire;

namespace ZmqAgents.Hosting
{
    /// <summary>
    /// Keeps the handler of a lost sidecar from running beside the agent's next one. Only its tasks use this.
    /// </summary>
    /// <remarks>
    /// A sidecar has one invocation of an agent open, and cancels what it gives up. So if another arrives, the
    /// uncancelled ones are orphans of a lost sidecar or link. Cancelling them when the link is lost would not do: this
    /// process may notice that only after the next sidecar has begun.
    /// </remarks>
    internal sealed class OpenInvocations
    {
        /// <summary>How long an orphan that ignores its cancellation holds up the agent.</summary>
        private static readonly TimeSpan Patience = TimeSpan.FromSeconds(30);

        private readonly List<Entry> _open = new List<Entry>();
        private readonly Serving _serving;

        public OpenInvocations(Serving serving)
        {
            _serving = serving;
        }

        /// <summary>Runs an invocation once the orphans have ended, unless it is cancelled first.</summary>
        public async Task<Frame> Run(Served call, Func<Task<Frame>> invoke)
        {
            var orphans = _open.FindAll(one => one.Awaited != null || !one.Call.IsGivenUp);
            var own = new Entry { Call = call };
            _open.Add(own);
            try
            {
                if (orphans.Count > 0)
                {
                    var ended = Task.WhenAll(orphans.ConvertAll(Cancel));
                    await Task.WhenAny(ended, Task.Delay(Timeout.Infinite, call.Cancellation.Token));
                }
                if (call.IsCancelled)
                {
                    return new Error { Code = (long)ErrorCode.Cancelled };
                }
                return await invoke();
            }
            finally
            {
                _open.Remove(own);
                own.Ended.SetResult(true);
            }
        }

        private Task Cancel(Entry orphan)
        {
            if (orphan.Awaited == null) // else an earlier invocation has begun the wait, and was given up
            {
                orphan.Awaited = Task.WhenAny(orphan.Ended.Task, Task.Delay(Patience));
                _serving.Cancel(orphan.Call.Cancellation);
            }
            return orphan.Awaited;
        }

        private sealed class Entry
        {
            public readonly TaskCompletionSource<bool> Ended =
                new TaskCompletionSource<bool>(TaskCreationOptions.RunContinuationsAsynchronously);

            public Served Call;

            /// <summary>What later invocations wait for; null unless it is an orphan.</summary>
            public Task Awaited;
        }
    }
}
