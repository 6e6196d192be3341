using System;
using System.Collections.Generic;
using System.Linq;
using System.Threading;
using System.Threading.Tasks;
using ZmqAgents.Hosting;
using ZmqAgents.Nodes;
using ZmqAgents.Wire;

namespace ZmqAgents.Testing
{
    /// <summary>
    /// Stands in for the network, the sidecar and the store, in tests. Assign it to
    /// <see cref="RuntimeSettings.TestCluster"/>. That runtime opens no socket, and needs neither Python nor libzmq.
    /// </summary>
    /// <remarks>
    /// <para>It serves one runtime at a time. The next one finds the states, results and reminders of the last.</para>
    /// <para>Jobs start at once, retries have no pause, and reminders wait for <see cref="FireReminderAsync"/>.
    /// docs/reference/csharp.md#differences-from-a-sidecar lists the other differences.</para>
    /// </remarks>
    public sealed class TestCluster
    {
        private static readonly TimeSpan DefaultTimeout = TimeSpan.FromSeconds(30);

        private readonly TestStore _store = new TestStore();
        private TestSidecar _sidecar;

        /// <summary>The stored JSON of each durable agent. Set one to start from an older version's state.</summary>
        public IDictionary<AgentId, string> States => _store.States;

        /// <summary>The reminders that are set, by agent and name.</summary>
        public IReadOnlyList<TestReminder> Reminders => _store.Reminders.Values
            .OrderBy(one => one.Agent.ToString(), StringComparer.Ordinal)
            .ThenBy(one => one.Name, StringComparer.Ordinal)
            .ToList();

        private TestSidecar Sidecar
        {
            get
            {
                if (_sidecar == null)
                {
                    throw new InvalidOperationException(
                        "no runtime uses this TestCluster: set RuntimeSettings.TestCluster, and start the runtime");
                }
                return _sidecar;
            }
        }

        /// <summary>A copy of a durable agent's committed state, as its next handler would get it.</summary>
        public TState GetState<TState>(AgentId agent)
        {
            string unknown;
            return (TState)Sidecar.FormatOf(agent).Load(_store.StateOf(agent), Sidecar.Runtime.Codec.Warn, out unknown);
        }

        /// <summary>
        /// The events of a class or its declared subclasses that were published to a topic, with or without
        /// subscribers. <c>object</c> gives all events, as plain values.
        /// </summary>
        public IReadOnlyList<TEvent> GetEvents<TEvent>(TopicId topic)
        {
            var codec = Sidecar.Runtime.Codec;
            var events = new List<TEvent>();
            foreach (var frame in _store.Events.Where(one => new TopicId(one.TopicType, one.TopicSource) == topic))
            {
                var type = codec.VariantOf(typeof(TEvent), frame.TypeName);
                if (type == typeof(object) || codec.NameOf(type) == frame.TypeName)
                {
                    events.Add((TEvent)codec.Decode(frame.TypeName, frame.ContentType, frame.Payload, type));
                }
            }
            return events;
        }

        /// <summary>
        /// Waits until all handlers, events and jobs have ended, with those that they cause. Throws
        /// <see cref="TimeoutException"/> after <paramref name="timeout"/> (30 s).
        /// </summary>
        public async Task WaitForIdleAsync(TimeSpan? timeout = null)
        {
            using (var late = new CancellationTokenSource(timeout ?? DefaultTimeout))
            {
                while (!await Sidecar.IsIdle().ConfigureAwait(false))
                {
                    if (late.IsCancellationRequested)
                    {
                        throw new TimeoutException($"the agents are still busy after {timeout ?? DefaultTimeout}");
                    }
                    await Task.Delay(1).ConfigureAwait(false);
                }
            }
        }

        /// <summary>Delivers a reminder now, and ends it unless it repeats. Throws as a call does.</summary>
        public async Task FireReminderAsync(AgentId agent, string name)
        {
            var key = Tuple.Create(agent, name);
            TestReminder reminder;
            if (!_store.Reminders.TryGetValue(key, out reminder))
            {
                throw new InvalidOperationException($"{agent} has no reminder '{name}'");
            }
            if (reminder.Every == null)
            {
                _store.CancelReminder(key); // first, since its handler may set it again
            }
            var request = (Request)reminder.Message.Clone();
            request.MessageId = MessageIds.Generate();
            var call = new Call { Agent = request.Agent, Frame = request };
            var error = await Sidecar.Runtime.Run(call, null, CancellationToken.None).ConfigureAwait(false) as Error;
            if (error != null)
            {
                throw Errors.Decode(error, call.Agent, call.Answerer);
            }
        }

        internal TestSidecar Attach(DistributedRuntime runtime, Host host)
        {
            lock (_store)
            {
                if (_sidecar != null && !_sidecar.Runtime.Node.Ended.IsCompleted)
                {
                    throw new ConfigException(
                        "a TestCluster serves one runtime at a time: register all agents in one, or stop it first");
                }
                _sidecar = new TestSidecar(_store, runtime, host);
                return _sidecar;
            }
        }
    }

    /// <summary>A reminder that was set in a <see cref="TestCluster"/>.</summary>
    public sealed class TestReminder
    {
        internal TestReminder(Request message, string name, TimeSpan due, TimeSpan? every)
        {
            Message = message;
            Name = name;
            Due = due;
            Every = every;
        }

        /// <summary>Its recipient.</summary>
        public AgentId Agent => AgentId.Parse(Message.Agent);

        /// <summary>Its name.</summary>
        public string Name { get; }

        /// <summary>The delay with which it was set.</summary>
        public TimeSpan Due { get; }

        /// <summary>Its period; null if it doesn't repeat.</summary>
        public TimeSpan? Every { get; }

        internal Request Message { get; }
    }
}
