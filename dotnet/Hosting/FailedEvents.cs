using System;
using System.Collections.Generic;
using System.Linq;
using System.Threading;
using System.Threading.Tasks;
using ZmqAgents.Messages;
using ZmqAgents.Nodes;
using ZmqAgents.Wire;

namespace ZmqAgents.Hosting
{
    /// <summary>
    /// Hands a stored event that a plain agent has failed to handle to a member with the store, which retries it or
    /// keeps it as a dead letter (SPEC.md section 8.5). Its present record is deleted once it counts as finished.
    /// </summary>
    internal sealed class FailedEvents
    {
        private const int EventFailed = 68;
        private const int MaxReasonChars = 300;
        private static readonly TimeSpan Pause = TimeSpan.FromSeconds(0.5);

        private readonly Node _node;

        public FailedEvents(Node node)
        {
            _node = node;
        }

        /// <summary>The argument of EVENT_FAILED. <paramref name="raised"/>: whether a handler has thrown.</summary>
        public static ArraySegment<byte> ReportOf(Event frame, string agent, string reason, bool raised)
        {
            var report = new Dictionary<string, object>
            {
                ["topic_type"] = frame.TopicType,
                ["topic_source"] = frame.TopicSource,
                ["message_id"] = frame.MessageId,
                ["sender"] = frame.Sender,
                ["recipient"] = agent,
                ["type_name"] = frame.TypeName,
                ["content_type"] = frame.ContentType,
                ["payload"] = frame.Payload.ToArray(),
                ["context"] = frame.Context,
                ["token"] = frame.Token,
                ["reason"] = reason.Length > MaxReasonChars ? reason.Remove(MaxReasonChars) : reason,
                ["raised"] = raised,
            };
            return MessageTypes.ToJson(report, "the failed event");
        }

        /// <summary>
        /// Returns true once the event is stored again, and false if every member with the store has refused it. Waits
        /// while there is no such member. Throws <see cref="OperationCanceledException"/> if this process stops first.
        /// </summary>
        public async Task<bool> Report(ArraySegment<byte> report, NodeId? previousHop, CancellationToken stopping)
        {
            var refusers = new HashSet<NodeId>();
            while (true)
            {
                var members = await MembersWithStore(previousHop).ConfigureAwait(false);
                var member = members.Find(one => !refusers.Contains(one.NodeId));
                if (member == null && members.Count > 0)
                {
                    return false;
                }
                var answer = member == null ? null : await Ask(member, report, stopping).ConfigureAwait(false);
                if (answer is Reply)
                {
                    return true;
                }
                if (answer != null && ((Error)answer).Code != (long)ErrorCode.Cancelled)
                {
                    refusers.Add(member.NodeId); // such as one that doesn't know the operation
                    continue;
                }
                await Task.Delay(Pause, stopping).ConfigureAwait(false);
            }
        }

        /// <summary>The previous hop comes first, since its store is the one that has the event.</summary>
        private Task<List<Record>> MembersWithStore(NodeId? previousHop)
        {
            var found = new TaskCompletionSource<List<Record>>(TaskCreationOptions.RunContinuationsAsynchronously);
            _node.Post(
                () => found.SetResult(_node.Table.Members.Where(one => one.Phase == Phase.Active && one.StoresEvents)
                    .OrderBy(one => one.NodeId != previousHop).ToList()),
                () => found.SetCanceled());
            return found.Task;
        }

        /// <summary>The REPLY or ERROR; null if the member was lost. It has no deadline: a store may be down.</summary>
        private async Task<Frame> Ask(Record member, ArraySegment<byte> report, CancellationToken stopping)
        {
            if (member.MaxPayloadBytes > 0 && report.Count > member.MaxPayloadBytes)
            {
                return new Error { Code = (long)ErrorCode.Undeliverable };
            }
            var frame = new AgentOperation { Operation = EventFailed, Payload = report };
            var call = new Call { Peer = member.NodeId, Frame = frame };
            _node.Post(() => _node.Traffic.Calls.Begin(call), call.Refuse);
            using (stopping.Register(() => _node.Post(() => _node.Traffic.Calls.Cancel(call))))
            {
                try
                {
                    return await call.Answer.Task.ConfigureAwait(false);
                }
                catch (CallEndedException)
                {
                    return null;
                }
            }
        }
    }
}
