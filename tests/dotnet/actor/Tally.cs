using System;
using System.Collections.Concurrent;
using System.Collections.Generic;
using System.Linq;
using System.Threading.Tasks;

namespace ZmqAgents.Tests
{
    public class Increment
    {
        public int Amount { get; set; }

        public int DelayMs { get; set; }
    }

    /// <summary>A count with slow handlers and a slow load, and the calls that keep many of them busy.</summary>
    public class Tally : RoutedAgent
    {
        private static volatile bool _isCalling;
        private long _count;

        /// <summary>Increments until <see cref="StopCalling"/>. Counts the responses, and lists errors.</summary>
        public static async Task<object> KeepCalling(DistributedRuntime runtime, int keys)
        {
            var counts = new ConcurrentDictionary<string, int>();
            var errors = new ConcurrentQueue<string>();
            _isCalling = true;
            await Task.WhenAll(Enumerable.Range(0, 8).Select(async seed =>
            {
                for (var random = new Random(seed); _isCalling;)
                {
                    string key = $"{random.Next(keys)}";
                    try
                    {
                        var message = new Increment { Amount = 1, DelayMs = random.Next(30) };
                        await runtime.SendMessageAsync<long>(message, new AgentId("tally", key));
                        counts.AddOrUpdate(key, 1, (_, count) => count + 1);
                    }
                    catch (DeliveryException error)
                    {
                        errors.Enqueue(error.Message);
                    }
                }
            }));
            return new Dictionary<string, object> { ["counts"] = counts, ["errors"] = errors };
        }

        public static void StopCalling() => _isCalling = false;

        [RpcMethod]
        public async Task<long> OnIncrement(Increment message)
        {
            await Task.Delay(message.DelayMs);
            return _count += message.Amount;
        }

        public override Task<IDictionary<string, object>> SaveStateAsync() =>
            Task.FromResult<IDictionary<string, object>>(new Dictionary<string, object> { ["count"] = _count });

        public override async Task LoadStateAsync(IDictionary<string, object> state)
        {
            await Task.Delay(20);
            _count = (long)state["count"];
        }
    }
}
