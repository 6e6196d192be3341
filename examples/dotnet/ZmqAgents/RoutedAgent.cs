using System;
using System.Collections.Generic;
using System.Threading;
using System.Threading.Tasks;

namespace ZmqAgents
{
    /// <summary>
    /// An agent, whose methods with <see cref="RpcMethodAttribute"/> and <see cref="EventMethodAttribute"/> get the
    /// messages of their parameter's class. One handler of an agent runs at a time, except while another one awaits
    /// something.
    /// </summary>
    public abstract class RoutedAgent
    {
        [ThreadStatic]
        private static Tuple<DistributedRuntime, AgentId> _madeNow;

        /// <summary>Runtimes make agents, by the factory that was registered.</summary>
        protected RoutedAgent(string description = "")
        {
            if (_madeNow == null)
            {
                throw new InvalidOperationException("agents are made by their runtime: register a factory with RegisterAsync");
            }
            Runtime = _madeNow.Item1;
            Id = _madeNow.Item2;
            Description = description;
        }

        /// <summary>Who it is.</summary>
        public AgentId Id { get; }

        /// <summary>For people, and for models that choose an agent.</summary>
        public string Description { get; }

        /// <summary>The runtime that it lives in.</summary>
        protected DistributedRuntime Runtime { get; }

        /// <summary>
        /// Lets the runtime make agents of this class under that type name, here and now. All processes that host the
        /// type name the same <paramref name="policy"/>; docs/dotnet.md lists them.
        /// </summary>
        public static Task RegisterAsync<TAgent>(
            DistributedRuntime runtime, string type, Func<TAgent> factory, string policy = "by_key")
            where TAgent : RoutedAgent
        {
            return runtime.RegisterAsync(type, typeof(TAgent), () => factory(), policy);
        }

        /// <summary>What it knows, as values that JSON has; null if it has nothing to keep.</summary>
        public virtual Task<IDictionary<string, object>> SaveStateAsync() =>
            Task.FromResult<IDictionary<string, object>>(null);

        /// <summary>Takes what <see cref="SaveStateAsync"/> gave, perhaps in another process.</summary>
        public virtual Task LoadStateAsync(IDictionary<string, object> state) => Task.FromResult(true);

        /// <summary>Calls another agent; see <see cref="DistributedRuntime.SendMessageAsync{T}"/>.</summary>
        protected Task<T> SendMessageAsync<T>(
            object message, AgentId recipient, TimeSpan? timeout = null,
            CancellationToken cancellationToken = default(CancellationToken)) =>
            Runtime.SendAsync<T>(message, recipient, Id, timeout, cancellationToken);

        /// <summary>Publishes an event, which this agent does not get itself.</summary>
        protected Task PublishMessageAsync(object message, TopicId topic) => Runtime.PublishAsync(message, topic, Id);

        internal static RoutedAgent Make(DistributedRuntime runtime, AgentId id, Func<RoutedAgent> factory)
        {
            _madeNow = Tuple.Create(runtime, id);
            try
            {
                return factory();
            }
            finally
            {
                _madeNow = null;
            }
        }
    }
}
