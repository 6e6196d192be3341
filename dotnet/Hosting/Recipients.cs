using System;
using System.Collections.Generic;
using System.Linq;
using System.Threading.Tasks;
using ZmqAgents.Messages;
using ZmqAgents.Nodes;
using ZmqAgents.Wire;

namespace ZmqAgents.Hosting
{
    /// <summary>Determines the recipients of an event, and sends it to them.</summary>
    internal sealed class Recipients
    {
        private const double AskSeconds = 5;

        private readonly Node _node;

        public Recipients(Node node)
        {
            _node = node;
        }

        /// <summary>Completes when the event has been sent.</summary>
        public async Task PublishAsync(Event frame)
        {
            var left = new TaskCompletionSource<bool>(TaskCreationOptions.RunContinuationsAsynchronously);
            var closed = new CallEndedException(Fate.Closed, "this process has stopped");
            _node.Post(() => Publish(frame, left), () => left.TrySetException(closed));
            try
            {
                await left.Task.ConfigureAwait(false);
            }
            catch (CallEndedException ended)
            {
                throw new DeliveryException($"the event of {frame.TopicType} was not sent: {ended.Message}");
            }
        }

        private void Publish(Event frame, TaskCompletionSource<bool> left)
        {
            var agents = _node.Homes.Subscribers(frame.TopicType, _node.Now)
                .Select(type => type + "/" + frame.TopicSource).ToList();
            var owners = _node.Homes.OpaqueOwners().Select(owner => owner.NodeId).Where(id => id != _node.Id).ToList();
            if (owners.Count == 0)
            {
                Send(frame, agents, left);
                return;
            }
            var questions = owners.Select(owner => Ask(owner, frame)).ToList();
            Task.WhenAll(questions).ContinueWith(answers =>
            {
                var all = agents.Concat(answers.Result.SelectMany(found => found));
                _node.Post(() => Send(frame, all, left));
            });
        }

        private void Send(Event frame, IEnumerable<string> agents, TaskCompletionSource<bool> left)
        {
            frame.Recipients = agents.Where(agent => agent != frame.Sender && Texts.IsAgentId(agent)).Distinct()
                .ToArray();
            if (frame.Recipients.Length == 0)
            {
                string topic = frame.TopicType + "/" + frame.TopicSource;
                _node.Report("nobody " + frame.TopicType, $"an event of {topic} reached nobody: no agent type has subscribed");
                left.TrySetResult(true);
                return;
            }
            _node.Traffic.Publishing.Publish(frame, left);
        }

        /// <summary>Queries the nodes whose subscriptions only they can evaluate. Runs on the node's thread.</summary>
        private async Task<List<string>> Ask(NodeId owner, Event frame)
        {
            const int Match = 5;
            var question = MessageTypes.ToJson(new[] { frame.TopicType, frame.TopicSource }, "the topic");
            var call = new Call
            {
                Peer = owner,
                Deadline = _node.Now + AskSeconds,
                Frame = new AgentOperation { Operation = Match, Payload = question },
            };
            _node.Traffic.Calls.Begin(call);
            try
            {
                var reply = await call.Answer.Task.ConfigureAwait(false) as Reply;
                return reply == null ? new List<string>()
                    : (List<string>)MessageTypes.Decode("the answer", MessageTypes.Json, reply.Payload,
                        typeof(List<string>));
            }
            catch (Exception error) when (error is CallEndedException || error is SerializationException)
            {
                string text = $"process {owner} could not be asked for its subscriptions: {error.Message}";
                _node.Post(() => _node.Report("match " + owner, text));
                return new List<string>();
            }
        }
    }
}
