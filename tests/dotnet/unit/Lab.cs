using System;
using System.Collections.Concurrent;
using System.Collections.Generic;
using System.Linq;
using System.Threading.Tasks;
using ZmqAgents.Serialization;
using ZmqAgents.Wire;

namespace ZmqAgents.Tests
{
    /// <summary>A cluster of runtimes in this process, with one log. Disposing of it stops them.</summary>
    internal sealed class Lab : IDisposable
    {
        private readonly string _name = "test-" + Guid.NewGuid().ToString("N");
        private readonly List<DistributedRuntime> _runtimes = new List<DistributedRuntime>();
        private readonly ConcurrentQueue<string> _log = new ConcurrentQueue<string>();

        public string Log => string.Join("\n", _log);

        private IEnumerable<DistributedRuntime> Active =>
            _runtimes.Where(one => Internals.NodeOf(one).Own.Phase == Phase.Active);

        /// <summary>A runtime that is not started. The host of a type that was made first is its home.</summary>
        public async Task<DistributedRuntime> Make(params IMessageSerializer[] serializers)
        {
            await Task.Delay(2);  // start times are compared in milliseconds
            var settings = new RuntimeSettings
            {
                Cluster = _name, Discovery = "none", Listen = "loopback", Log = _log.Enqueue,
                Seeds = string.Join(",", Active.Select(one => one.Endpoints[0])),
            };
            Array.ForEach(serializers, settings.Serializers.Add);
            _runtimes.Add(await DistributedRuntime.CreateAsync(settings));
            return _runtimes.Last();
        }

        /// <summary>Starts a runtime that hosts the type "a", and waits until the others know that.</summary>
        public async Task<DistributedRuntime> Host<T>(Func<T> factory, params IMessageSerializer[] serializers)
            where T : RoutedAgent
        {
            var runtime = await Make(serializers);
            await RoutedAgent.RegisterAsync(runtime, "a", factory);
            return await Start(runtime);
        }

        public async Task<DistributedRuntime> Caller(params IMessageSerializer[] serializers) =>
            await Start(await Make(serializers));

        public async Task<DistributedRuntime> Start(DistributedRuntime runtime)
        {
            await runtime.StartAsync();
            var id = Internals.NodeOf(runtime).Id;
            foreach (var other in Active.ToList())
            {
                await Internals.Until(other, node => node.Table.Find(id)?.Phase == Phase.Active);
            }
            return runtime;
        }

        public void Dispose() => Task.WaitAll(_runtimes.Select(one => one.StopAsync(TimeSpan.Zero)).ToArray());
    }
}
