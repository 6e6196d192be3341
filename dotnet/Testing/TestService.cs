using System;
using System.Collections.Generic;
using System.Threading;
using System.Threading.Tasks;
using ZmqAgents.Hosting;
using ZmqAgents.Messages;
using ZmqAgents.Nodes;
using ZmqAgents.Wire;

namespace ZmqAgents.Testing
{
    /// <summary>Performs the requests of <see cref="DurableWork"/>, as zmqagents/sidecar/service.py does.</summary>
    internal sealed class TestService
    {
        private const int MaxAttempts = 1000000;

        private readonly TestStore _store;
        private readonly TestSidecar _sidecar;
        private readonly TestProxy _proxy;

        public TestService(TestStore store, TestSidecar sidecar, TestProxy proxy)
        {
            _store = store;
            _sidecar = sidecar;
            _proxy = proxy;
        }

        public async Task<Frame> Perform(Resident service, Request request, CancellationToken token)
        {
            var fields = (Dictionary<string, object>)new JsonReader(StateFormat.TextOf(request.Payload)).Value();
            var agent = AgentId.Parse((string)fields["agent"]);
            string name = (string)fields["name"];
            _sidecar.FormatOf(agent); // which refuses other agents
            var key = Tuple.Create(agent, name);
            var message = new Request
            {
                Agent = agent.ToString(),
                MessageId = MessageIds.Generate(),
                TypeName = (string)fields["type"],
                ContentType = (string)fields["content_type"],
                Payload = new ArraySegment<byte>(Convert.FromBase64String((string)fields["base64"])),
            };
            switch ((string)fields["action"])
            {
                case "submit":
                    message.MessageId = name;
                    message.Context = _sidecar.Runtime.Hooks.Outgoing(AgentUser.In(request.Context));
                    return Submit(service, key, message, (long)fields["attempts"]);
                case "result":
                    return await Result(key, request, token);
                case "remind":
                    var every = fields["every_s"] == null ? (TimeSpan?)null : Span(fields["every_s"]);
                    _store.Reminders[key] = new TestReminder(message, name, Span(fields["in_s"]), every);
                    return ReplyOf(null);
                case "cancel_reminder":
                    return ReplyOf(_store.CancelReminder(key));
                default:
                    throw new NotSupportedException($"a TestCluster lacks the action '{fields["action"]}'");
            }
        }

        private Frame Submit(Resident service, Tuple<AgentId, string> key, Request message, long attempts)
        {
            if (string.IsNullOrEmpty(key.Item2) || attempts < 1 || attempts > MaxAttempts)
            {
                throw new ArgumentException($"a job needs an id, and 1 to {MaxAttempts} attempts");
            }
            var job = new TestStore.Job
            {
                Content = TestStore.ContentOf(message),
                Cancellation = CancellationTokenSource.CreateLinkedTokenSource(_sidecar.Runtime.Stopping),
            };
            if (_store.Jobs.TryAdd(key, job))
            {
                _sidecar.KeepBusy(service, Run(job, message, attempts));
            }
            else if (_store.Jobs[key].Content != job.Content)
            {
                return Errors.Raised("zmqagents.errors.JobConflictError", $"the job {key} has another message");
            }
            return ReplyOf(null);
        }

        private async Task Run(TestStore.Job job, Request message, long attempts)
        {
            var outcome = await _proxy.Attempt(message, null, attempts, job.Cancellation.Token);
            var error = outcome as Error;
            if (error != null && error.Code != (long)ErrorCode.Raised)
            {
                // A job's failure is an exception. Any other code would describe the call that asks for the result.
                var code = (ErrorCode)error.Code;
                bool isOfValues = code == ErrorCode.Unreadable || code == ErrorCode.Unserializable;
                outcome = Errors.Raised(isOfValues ? Errors.Serialization : Errors.PeerLost, error.Text);
            }
            job.Outcome.TrySetResult(outcome);
        }

        private async Task<Frame> Result(Tuple<AgentId, string> key, Request request, CancellationToken token)
        {
            TestStore.Job job;
            if (!_store.Jobs.TryGetValue(key, out job))
            {
                return Errors.Raised("zmqagents.errors.JobNotFoundError", $"there is no job {key}");
            }
            string agent = key.Item1.ToString();
            if (!job.Outcome.Task.IsCompleted && _proxy.Turns.WaitsForSender(agent, request))
            {
                // The job is queued behind the handler that awaits it. As in a sidecar, the job is what fails.
                job.Outcome.TrySetResult(TestTurns.Deadlock(agent));
                job.Cancellation.Cancel();
            }
            return await job.Outcome.Task.ContinueWith(ended => ended.Result, token);
        }

        /// <summary>Unlike <c>TimeSpan.FromSeconds</c> on Mono, it doesn't round to milliseconds.</summary>
        private static TimeSpan Span(object seconds) =>
            TimeSpan.FromTicks((long)Math.Round(Convert.ToDouble(seconds) * TimeSpan.TicksPerSecond));

        private Reply ReplyOf(object value)
        {
            var payload = _sidecar.Runtime.Codec.Encode(value);
            return new Reply { TypeName = payload.TypeName, ContentType = payload.ContentType, Payload = payload.Data };
        }
    }
}
