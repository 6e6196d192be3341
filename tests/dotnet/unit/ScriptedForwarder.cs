#if NET // Mono has no AesGcm
using System;
using System.Collections.Concurrent;
using System.Collections.Generic;
using System.Linq;
using System.Threading.Tasks;
using ZmqAgents.Nodes;
using ZmqAgents.Sealing;
using ZmqAgents.Transport;
using ZmqAgents.Wire;

namespace ZmqAgents.Tests
{
    /// <summary>
    /// A forwarder that says what the test tells it, and the runtime that dials it. Disposing of it stops both.
    /// </summary>
    internal sealed class ScriptedForwarder : IDisposable
    {
        public readonly string Cluster = "test-" + Guid.NewGuid().ToString("N");
        public readonly NodeId Id = NodeId.Make(1);

        /// <summary>What the runtime has sent.</summary>
        public readonly List<List<ArraySegment<byte>>> Received = new List<List<ArraySegment<byte>>>();

        private readonly ConcurrentQueue<string> _log = new ConcurrentQueue<string>();
        private readonly Sockets _sockets;
        private readonly Sealer _witness;
        private long _token;

        /// <summary>It has the forwarder key of <paramref name="key"/>, or else that cluster key itself.</summary>
        public ScriptedForwarder(string key = Sealer.OldKey, bool isSealed = true)
        {
            var clusterKey = ClusterKey.Parse(key, Cluster, "key");
            _sockets = new Sockets(Id, ["127.0.0.1"], 0, [isSealed ? clusterKey.ForwarderKey() : clusterKey], null)
            {
                Received = (_, _, parts) => Received.Add(parts.ConvertAll(part => new ArraySegment<byte>([.. part]))),
                TurnedAway = text => { },
            };
            _witness = NewMember(key);
        }

        public string Endpoint => _sockets.Endpoints[0];

        public DistributedRuntime Runtime { get; private set; }

        public Node Node => Runtime.Node;

        public string Log => string.Join("\n", _log);

        /// <summary>Returns a sealed forwarder to which a runtime has attached.</summary>
        public static async Task<ScriptedForwarder> Attached()
        {
            var forwarder = new ScriptedForwarder();
            await forwarder.Start(settings => { });
            await forwarder.Admit();
            return forwarder;
        }

        /// <summary>Starts the runtime, without waiting for its join.</summary>
        public async Task Start(Action<RuntimeSettings> change)
        {
            var settings = new RuntimeSettings
            {
                Cluster = Cluster,
                ClusterKey = Sealer.OldKey,
                BrokerUrl = Schemes.AsSealed(Endpoint),
                Discovery = "none",
                Listen = "loopback",
                Log = _log.Enqueue,
            };
            change(settings);
            Runtime = await DistributedRuntime.CreateAsync(settings);
            Internals.Forget(Runtime.StartAsync());
        }

        /// <summary>Answers the runtime's ATTACH.</summary>
        public async Task Admit()
        {
            await Until(() => Received.Count > 0);
            Say(RosterOf(_witness.Id));
            Send(_witness.Seal(Node.Id, HelloOf(_witness)));
            await Settle();
        }

        /// <summary>Returns the seals of a member, with the system's time.</summary>
        public Sealer NewMember(string key = Sealer.OldKey) => new Sealer([key], Cluster) { NowUs = Seals.WallUs() };

        public Hello HelloOf(Sealer member)
        {
            var record = new Record
            {
                NodeId = member.Id, Version = 1, Cluster = Cluster, Phase = Phase.Active, Quiet = true,
            };
            return new Hello { Lowest = 1, Highest = 1, Cluster = Cluster, Payload = record.Encode() };
        }

        /// <summary>A whole roster.</summary>
        public static Roster RosterOf(params NodeId[] ids) =>
            new Roster { Whole = true, Last = true, Attached = ids, Gone = [] };

        /// <summary>Sends frames of its own.</summary>
        public void Say(params Frame[] frames) =>
            Send(new Envelope { Source = Id, Destination = Node.Id, Frames = frames.ToList() }.Encode());

        public void Send(IList<ArraySegment<byte>> parts) => Expect.Equal(true, _sockets.Send(null, Node.Id, parts));

        /// <summary>Waits until the runtime has handled all that was sent, by a PING behind it.</summary>
        public Task Settle()
        {
            long token = ++_token;
            int read = Received.Count;
            Say(new Roster { Attached = [_witness.Id], Gone = [] });
            Send(_witness.Seal(Node.Id, new Ping { Token = token }));
            return Until(() =>
            {
                var fresh = Received.Skip(read).Where(SealedMessage.IsMarked).ToList();
                read = Received.Count;
                return fresh.Where(parts => SealedMessage.Read(parts).Destination == _witness.Id)
                    .SelectMany(parts => Envelope.Decode(_witness.Seals.Open(parts)).Frames)
                    .Any(frame => (frame as Pong)?.Token == token);
            });
        }

        /// <summary>Serves its socket until the condition holds.</summary>
        public Task Until(Func<bool> condition) => Task.Run(() =>
        {
            var end = DateTime.UtcNow + Internals.Deadline;
            while (!condition())
            {
                Expect.Equal(true, DateTime.UtcNow < end, $"the condition held in time; the log has '{Log}':");
                _sockets.Poll(0.005, () => false, () => 0);
            }
        });

        /// <summary>Reads a value on the node's thread.</summary>
        public async Task<T> Read<T>(Func<Node, T> read)
        {
            T value = default;
            await Internals.Until(Runtime, node =>
            {
                value = read(node);
                return true;
            });
            return value;
        }

        public void Dispose()
        {
            if (Runtime != null)
            {
                Node.Post(Node.SayBye); // an orderly stop would wait for members that only the test can speak for
                Node.Ended.Wait();
            }
            _sockets.Close();
        }
    }
}
#endif
