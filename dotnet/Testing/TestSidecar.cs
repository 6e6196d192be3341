using System;
using System.Collections.Concurrent;
using System.Threading.Tasks;
using ZmqAgents.Hosting;
using ZmqAgents.Members;
using ZmqAgents.Nodes;
using ZmqAgents.Wire;

namespace ZmqAgents.Testing
{
    /// <summary>
    /// Hosts, within one runtime, the types that a sidecar would host (SPEC.md section 13.2). It sends the same
    /// invocations, so the handlers, services, serializers and rollback are those of production.
    /// </summary>
    /// <remarks>tests/dotnet/test_test_cluster.py compares it with a real sidecar.</remarks>
    internal sealed class TestSidecar : IStandIn
    {
        private readonly ConcurrentDictionary<string, StateFormat> _formats =
            new ConcurrentDictionary<string, StateFormat>();

        private readonly TestStore _store;
        private readonly Host _host;
        private readonly TestProxy _proxy;
        private readonly TestService _service;

        public TestSidecar(TestStore store, DistributedRuntime runtime, Host host)
        {
            _store = store;
            _host = host;
            _proxy = new TestProxy(store, runtime);
            _service = new TestService(store, this, _proxy);
            Runtime = runtime;
            Announce(Sidecars.Service);
        }

        public DistributedRuntime Runtime { get; }

        /// <summary>Begins to host a durable type.</summary>
        public void Serve(string type, StateFormat format)
        {
            _formats[type] = format;
            Announce(type);
        }

        /// <summary>Throws <see cref="InvalidOperationException"/> unless the agent is durable.</summary>
        public StateFormat FormatOf(AgentId agent)
        {
            StateFormat format;
            if (!_formats.TryGetValue(agent.Type, out format))
            {
                throw new InvalidOperationException("in a TestCluster, only a DurableAgent has a stored state, jobs "
                    + $"and reminders: register one as '{agent.Type}'");
            }
            return format;
        }

        public void Record(Event published) => _store.Events.Enqueue(published);

        /// <summary>Whether nothing runs. A handler posts its events and jobs before its end.</summary>
        public Task<bool> IsIdle()
        {
            var isIdle = new TaskCompletionSource<bool>(TaskCreationOptions.RunContinuationsAsynchronously);
            Runtime.Node.Post(() => isIdle.SetResult(_host.Running == 0), instead: () => isIdle.SetResult(true));
            return isIdle.Task;
        }

        /// <summary>Counts a job as a running handler, so that a stop waits for it too.</summary>
        public void KeepBusy(Resident service, Task job) => Runtime.Node.Post(() => _host.Run(service, async () =>
        {
            await Task.WhenAny(job);
            return () => { };
        }));

        public async Task<Frame> Answer(Resident resident, Served call, Request request)
        {
            try
            {
                var answer = resident.Type.Name == Sidecars.Service
                    ? await _service.Perform(resident, request, call.Cancellation.Token)
                    : await _proxy.Answer(request, call.Deadline, call.Cancellation.Token);
                return (Frame)answer.Clone(); // it may be stored, and is about to get this call's id
            }
            catch (Exception error)
            {
                return Errors.Encode(error);
            }
        }

        public Task Take(Resident resident, Event frame) => _proxy.Take(resident.Id, frame);

        private void Announce(string type)
        {
            _host.Add(new AgentType { Name = type, Policy = "by_key", Class = typeof(RoutedAgent), StandIn = this });
            Runtime.Node.Own.Types[type].Store = "test";
        }
    }
}
