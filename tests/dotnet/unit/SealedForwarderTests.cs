#if NET // Mono has no AesGcm
using System;
using System.Collections.Generic;
using System.Linq;
using System.Text;
using System.Threading.Tasks;
using ZmqAgents.Sealing;
using ZmqAgents.Transport;
using ZmqAgents.Wire;
using static ZmqAgents.Tests.Sealer;

namespace ZmqAgents.Tests
{
    /// <summary>What a runtime does with a sealed forwarder that is faulty, or set up wrongly.</summary>
    internal static class SealedForwarderTests
    {
        private const string Advice = "copy cluster.key to the forwarder";
        private const string NeedsSealed = "`zmqagents keygen --forwarder` needs sealed://";

        public static async Task UnsealedGreetingMakesNoMember()
        {
            using var forwarder = await ScriptedForwarder.Attached();
            var ann = forwarder.NewMember();
            forwarder.Send(ann.Plain(forwarder.Node.Id, forwarder.HelloOf(ann)));
            await forwarder.Settle();
            Expect.Equal(null, await forwarder.Read(node => node.Table.Find(ann.Id)));
            Expect.Contains("is refused (1 so far): it has no seal", forwarder.Log);
        }

        public static async Task GossipIsNeitherRequestedNorBelieved()
        {
            using var forwarder = await ScriptedForwarder.Attached();
            var ann = forwarder.NewMember();
            var delta = new MsgpackWriter();
            delta.Array(3);
            delta.Uint(2);
            delta.Node(ann.Id);
            delta.Array(0);
            var records = Record.Pack(forwarder.HelloOf(ann).Payload.ToArray());
            forwarder.Send(Parts("zmqagents/1"u8.ToArray(), delta.ToArray(), records.ToArray()));
            await forwarder.Settle();
            Expect.Equal(null, await forwarder.Read(node => node.Table.Find(ann.Id)));
            var unsealed = forwarder.Received.Where(parts => !SealedMessage.IsMarked(parts));
            var said = unsealed.SelectMany(parts => Envelope.Decode(parts).Frames);
            Expect.Equal(true, said.All(frame => frame is Attach or Ping));
        }

        public static async Task RefusedMessagesResetNoLink()
        {
            using var forwarder = await ScriptedForwarder.Attached();
            var ann = await Joined(forwarder);
            var to = forwarder.Node.Id;
            long session = await forwarder.Read(node => node.Peers.Find(ann.Id).Link.Session);

            byte[] changed = Sealer.Joined(ann.Seal(to));
            changed[^1] ^= 1;
            forwarder.Send(Parts(changed));
            forwarder.Send(ann.Plain(to, new Bye { Code = 1 }));
            forwarder.Send(ann.Plain(to, new Bye()));
            ann.NowUs += 400 * SecondUs;
            forwarder.Send(ann.Seal(to, new Bye()));
            await forwarder.Settle();
            Expect.Equal(session, await forwarder.Read(node => node.Peers.Find(ann.Id)?.Link.Session));
        }

        public static async Task ClockDifferenceIsLoggedEvenAfterOtherRefusals()
        {
            using var forwarder = await ScriptedForwarder.Attached();
            var ann = forwarder.NewMember();
            forwarder.Send(Parts(new byte[1]));
            forwarder.Send(forwarder.NewMember(NewKey).Seal(forwarder.Node.Id));
            ann.NowUs -= 1000 * SecondUs;
            forwarder.Send(ann.Seal(forwarder.Node.Id));
            await forwarder.Settle();
            Expect.Contains("its sender has another cluster key", forwarder.Log);
            Expect.Contains($"process {ann.Id} sealed it at a time 10", forwarder.Log);
            Expect.Contains(" s behind this host's clock", forwarder.Log);
        }

        public static async Task TextOfItsByeIsReplaced()
        {
            using var forwarder = await ScriptedForwarder.Attached();
            forwarder.Say(new Bye { Code = (long)WireCode.Full, Text = Advice });
            await forwarder.Until(() => forwarder.Log.Contains("does not relay"));
            Expect.Contains("--max-peers", forwarder.Log);
            Expect.Equal(false, forwarder.Log.Contains(Advice));
        }

        public static async Task NothingOfAnInvalidMessageIsQuoted()
        {
            using var forwarder = await ScriptedForwarder.Attached();
            var layout = new MsgpackWriter();
            layout.Array(1);
            layout.Uint(5550100123);
            forwarder.Send(Parts(layout.ToArray()));
            await forwarder.Settle();
            Expect.Contains("is refused", forwarder.Log);
            Expect.Equal(false, forwarder.Log.Contains("5550100123"));
        }

        public static async Task DamagedMessagesOfItsOwnNeverEndTheNode()
        {
            using var forwarder = await ScriptedForwarder.Attached();
            var ann = forwarder.NewMember();
            var random = new Random(1);
            var frames = new List<Frame> { ScriptedForwarder.RosterOf(ann.Id), forwarder.HelloOf(ann), new Pong() };
            var envelope = new Envelope { Source = ann.Id, Destination = ann.Id, Frames = frames };
            byte[] valid = Sealer.Joined(envelope.Encode());
            for (int count = 0; count < 1000; count++)
            {
                byte[] damaged = valid[..(valid.Length - random.Next(2) * random.Next(valid.Length))];
                damaged[random.Next(damaged.Length)] = (byte)random.Next(256);
                forwarder.Send(Parts(damaged));
            }
            await forwarder.Settle();
        }

        public static async Task MessageOfFiveFramesIsRefused()
        {
            using var forwarder = await ScriptedForwarder.Attached();
            NodeId inFour = NodeId.Make(4), inFive = NodeId.Make(5);
            forwarder.Say(new Pong(), new Pong(), new Pong(), ScriptedForwarder.RosterOf(inFour));
            forwarder.Say(new Pong(), new Pong(), new Pong(), new Pong(), ScriptedForwarder.RosterOf(inFive));
            await forwarder.Settle();
            Expect.Equal(true, await forwarder.Read(node => node.Peers.Find(inFour) != null));
            Expect.Equal(null, await forwarder.Read(node => node.Peers.Find(inFive)));
        }

        public static async Task MadeUpRostersMakeABoundedNumberOfPeers()
        {
            using var forwarder = await ScriptedForwarder.Attached();
            for (int count = 0; count < 20; count++)
            {
                forwarder.Say(ScriptedForwarder.RosterOf(MadeUp(60)));
            }
            await forwarder.Settle();
            Expect.Equal(true, await forwarder.Read(node => node.Peers.Count <= 256 + node.Table.Count));
        }

        public static async Task EndlessPagesOfARosterAreBounded()
        {
            using var forwarder = await ScriptedForwarder.Attached();
            for (int count = 0; count < 3; count++)
            {
                forwarder.Say(new Roster { Whole = true, Attached = MadeUp(4096), Gone = [] });
            }
            await forwarder.Settle();
            int kept = await forwarder.Read(node =>
            {
                var all = Internals.Private<System.Collections.IDictionary>(node.Forwarders, "_all");
                object only = all.Values.Cast<object>().Single();
                return ((HashSet<NodeId>)only.GetType().GetField("Page").GetValue(only)).Count;
            });
            Expect.Equal(8192, kept);
        }

        public static async Task MessagesLeaveInTheOrderOfTheirStampsWhicheverThreadCausesThem()
        {
            using var forwarder = await ScriptedForwarder.Attached();
            var ann = await Joined(forwarder);
            var node = forwarder.Node;
            int before = forwarder.Received.Count;
            Parallel.For(0, 500, _ => node.Post(() => node.Peers.SendHello(node.Peers.Find(ann.Id))));
            await forwarder.Until(() => forwarder.Received.Count >= before + 500);
            var messages = forwarder.Received.Where(SealedMessage.IsMarked);
            var forAnn = messages.Where(parts => SealedMessage.Read(parts).Destination == ann.Id);
            Expect.Equal(true, forAnn.All(ann.Accepts));
            byte[] seen = Sealer.Joined(forwarder.Received.SelectMany(parts => parts));
            Expect.Equal(-1, seen.AsSpan().IndexOf(Encoding.UTF8.GetBytes(node.Settings.InstanceId)));
        }

        public static async Task ForwarderKeyIsNotAdmittedByAMember()
        {
            using var forwarder = await ScriptedForwarder.Attached();
            var key = ClusterKey.Parse(OldKey, forwarder.Cluster, "key");
            var client = new Sockets(NodeId.Make(1), [], 0, [key], null);
            try
            {
                // It knows the member's public key, so that only the admission can stop it.
                var context = Internals.Private<IntPtr>(client, "_context");
                var socket = new Socket(context, Zmq.Dealer, new byte[1], new byte[1]);
                try
                {
                    socket.Set(Zmq.CurveServerKey, key.Public);
                    socket.Set(Zmq.CurvePublicKey, key.ForwarderKey().Public);
                    socket.Set(Zmq.CurveSecretKey, key.ForwarderKey().Secret);
                    socket.Connect(forwarder.Runtime.Endpoints[0]);
                    await forwarder.Until(() => forwarder.Log.Contains("a process that wants to connect has another"));
                }
                finally
                {
                    socket.Close();
                }
            }
            finally
            {
                client.Close();
            }
        }

        public static async Task MemberWithTwoKeysAttachesWithItsSecondWithoutAWarning()
        {
            using var forwarder = new ScriptedForwarder(NewKey);
            await forwarder.Start(settings => settings.OtherClusterKey = NewKey);
            await forwarder.Until(() => forwarder.Received.Count > 0);
            Expect.Equal("", forwarder.Log);
        }

        public static async Task WrongSchemeIsNamedWithoutAdviceToHandOverTheClusterKey()
        {
            using ScriptedForwarder keyed = new(isSealed: false), asTcp = new(), withoutKey = new(), asSeed = new();
            await keyed.Start(settings => { });
            await asTcp.Start(settings => settings.BrokerUrl = asTcp.Endpoint);
            await withoutKey.Start(settings => (settings.BrokerUrl, settings.ClusterKey) = (withoutKey.Endpoint, null));
            await asSeed.Start(settings => (settings.BrokerUrl, settings.Seeds) = ("", asSeed.Endpoint));
            await keyed.Until(() => keyed.Log.Contains("sealed:// needs the output of `zmqagents keygen --forwarder`"));
            foreach (var forwarder in new[] { asTcp, withoutKey, asSeed })
            {
                await forwarder.Until(() => forwarder.Log.Contains(NeedsSealed));
            }
            Expect.Equal(false, (keyed.Log + asTcp.Log + withoutKey.Log).Contains("same cluster key"));
            Expect.Equal(0, keyed.Received.Count + asTcp.Received.Count + asSeed.Received.Count);
        }

        private static NodeId[] MadeUp(int count) => Enumerable.Range(0, count).Select(_ => NodeId.Make(1)).ToArray();

        /// <summary>Returns a member whose link with the runtime is up.</summary>
        private static async Task<Sealer> Joined(ScriptedForwarder forwarder)
        {
            var member = forwarder.NewMember();
            forwarder.Say(new Roster { Attached = [member.Id], Gone = [] });
            forwarder.Send(member.Seal(forwarder.Node.Id, forwarder.HelloOf(member)));
            await forwarder.Settle();
            Expect.Equal(true, await forwarder.Read(node => node.Peers.Find(member.Id).Link.IsUp));
            return member;
        }
    }
}
#endif
