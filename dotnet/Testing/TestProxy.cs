using System;
using System.Collections.Generic;
using System.Threading;
using System.Threading.Tasks;
using ZmqAgents.Hosting;
using ZmqAgents.Nodes;
using ZmqAgents.Wire;

namespace ZmqAgents.Testing
{
    /// <summary>Invokes durable agents and commits their results, as zmqagents/sidecar/proxy.py does.</summary>
    internal sealed class TestProxy
    {
        private const int StoredEventAttempts = 5;
        private const long OwnChain = 1; // an invocation is a nested call, which a stopping runtime still takes

        private readonly TestStore _store;
        private readonly DistributedRuntime _runtime;

        public TestProxy(TestStore store, DistributedRuntime runtime)
        {
            _store = store;
            _runtime = runtime;
        }

        public TestTurns Turns { get; } = new TestTurns();

        /// <summary>Handles a call, or repeats its outcome.</summary>
        public Task<Frame> Answer(Request request, double deadline, CancellationToken token) =>
            InTurn(request, token, async turn =>
            {
                var key = Tuple.Create(request.Agent, request.MessageId, TestStore.ContentOf(request));
                Frame answer;
                if (_store.Outcomes.TryGetValue(key, out answer))
                {
                    return answer;
                }
                var usedId = Tuple.Create(request.Agent, request.MessageId, request.TypeName);
                bool hasOwnId = request.Chain == null || request.Context?.ContainsKey(HandlerScope.OwnIdKey) == true;
                if (hasOwnId && _store.UsedIds.ContainsKey(usedId))
                {
                    return Errors.Raised(
                        "zmqagents.errors.JobConflictError",
                        $"message_id '{request.MessageId}' was already used with other values");
                }
                answer = await Invoke(request, null, turn, deadline, token);
                var error = answer as Error;
                if (error != null && Errors.IsUnfinished(error))
                {
                    return Errors.PassedOn(error, request.Agent);
                }
                if (!MessageIds.IsGenerated(request.MessageId))
                {
                    _store.Outcomes[key] = answer;
                    if (hasOwnId)
                    {
                        _store.UsedIds[usedId] = true;
                    }
                }
                return answer;
            });

        public Task Take(string agent, Event frame)
        {
            var request = new Request
            {
                Agent = agent,
                MessageId = frame.MessageId,
                Sender = frame.Sender,
                Context = frame.Context,
                TypeName = frame.TypeName,
                ContentType = frame.ContentType,
                Payload = frame.Payload,
            };
            var topic = new TopicId(frame.TopicType, frame.TopicSource);
            return Attempt(request, topic, frame.IsStored ? StoredEventAttempts : 1, _runtime.Stopping);
        }

        /// <summary>Handles a job or an event, until it succeeds or has no attempt left.</summary>
        public Task<Frame> Attempt(Request request, TopicId topic, long attempts, CancellationToken token) =>
            InTurn(request, token, async turn =>
            {
                for (long attempt = 1; ; attempt++)
                {
                    var answer = await Invoke(request, topic, turn, double.PositiveInfinity, token);
                    if (answer is Reply || attempt == attempts)
                    {
                        return answer;
                    }
                }
            });

        private async Task<Frame> InTurn(
            Request request, CancellationToken token, Func<TestTurns.Turn, Task<Frame>> handle)
        {
            var turn = Turns.Enter(request);
            if (turn == null)
            {
                return TestTurns.Deadlock(request.Agent);
            }
            try
            {
                await turn.Begun.Task.ContinueWith(begun => { }, token);
                return await handle(turn);
            }
            catch (Exception error) when (error is DeliveryException || error is OperationCanceledException)
            {
                // The caller has given up, or the runtime is stopping.
                string name = error is CallTimeoutException ? Errors.CallTimeout : Errors.PeerLost;
                return Errors.PassedOn(Errors.Raised(name, error.Message), request.Agent);
            }
            finally
            {
                Turns.Leave(turn);
            }
        }

        private async Task<Frame> Invoke(
            Request request, TopicId topic, TestTurns.Turn turn, double deadline, CancellationToken token)
        {
            var agent = AgentId.Parse(request.Agent);
            var invocation = new Request
            {
                Agent = agent.Type + Invocation.Suffix + "/" + agent.Key,
                MessageId = request.MessageId,
                Sender = request.Sender,
                Context = new Dictionary<string, string>(request.Context ?? new Dictionary<string, string>()),
                Chain = request.Chain ?? OwnChain,
                TypeName = Invocation.Name,
                ContentType = Invocation.ContentType,
                Payload = Encode(_store.StateOf(agent), topic, request),
            };
            invocation.Context[HandlerScope.LineageKey] = turn.Lineage;
            var call = new Call
            {
                Agent = invocation.Agent, Frame = invocation, Chain = invocation.Chain, Deadline = deadline,
            };
            var answer = await _runtime.Run(call, null, token);
            return answer is Error ? answer : Commit(agent, (Reply)answer);
        }

        private static ArraySegment<byte> Encode(string state, TopicId topic, Request message)
        {
            var to = new MsgpackWriter();
            to.Array(5);
            to.Binary(Texts.Utf8.GetBytes(state));
            if (topic == null)
            {
                to.Nil();
            }
            else
            {
                to.Array(2);
                to.Text(topic.Type);
                to.Text(topic.Source);
            }
            to.Text(message.TypeName);
            to.Text(message.ContentType);
            to.Binary(message.Payload);
            return new ArraySegment<byte>(to.ToArray());
        }

        /// <summary>Stores the state, publishes the events, and returns the response.</summary>
        private Reply Commit(AgentId agent, Reply result)
        {
            var from = new MsgpackReader(result.Payload);
            from.Array(3);
            string state = StateFormat.TextOf(from.Binary());
            if (state != "")
            {
                _store.States[agent] = state;
            }
            from.Array(3);
            var reply = new Reply { TypeName = from.Text(), ContentType = from.Text(), Payload = from.Binary() };
            for (int left = from.Array(MsgpackReader.Any); left > 0; left--)
            {
                var frame = new Event { MessageId = MessageIds.Generate(), Sender = agent.ToString() };
                from.Array(3);
                frame.TopicType = from.Text();
                frame.TopicSource = from.Text();
                from.Array(3);
                frame.TypeName = from.Text();
                frame.ContentType = from.Text();
                frame.Payload = from.Binary();
                frame.MarkStored();
                _runtime.Publish(frame); // not awaited: a busy subscriber may be waiting for this agent's turn
            }
            return reply;
        }
    }
}
