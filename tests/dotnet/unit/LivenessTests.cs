using System.Linq;
using System.Threading.Tasks;
using ZmqAgents.Sealing;
using ZmqAgents.Wire;

namespace ZmqAgents.Tests
{
    /// <summary>What a node counts as waiting, and how it lets others time their paths to it.</summary>
    internal static class LivenessTests
    {
        public static async Task SuspensionDoesNotCountAsWaiting()
        {
            using (var lab = new Lab())
            {
                var runtime = await lab.Caller();
                var node = Internals.NodeOf(runtime);
                double since = node.Time;
                await Internals.Freeze(runtime, Task.Delay(1700));
                await Internals.Until(runtime, awake => awake.HasWaited(since, 0.2));
                Expect.Equal(true, node.Time - since > 1.85);
            }
        }

#if NET // Mono has no AesGcm
        public static async Task PingWithoutALinkIsAnsweredWithItsToken()
        {
            const long Token = (1L << 31) + 7;
            using (var forwarder = await ScriptedForwarder.Attached())
            {
                Sealer unlisted = forwarder.NewMember(), listed = forwarder.NewMember(), known = forwarder.NewMember();
                forwarder.Say(new Roster { Attached = [listed.Id], Gone = [] });
                await forwarder.Read(node =>
                {
                    node.Table.Merge(forwarder.HelloOf(known).Payload, node.Now);
                    node.Peers.Forget(node.Peers.Get(known.Id));
                    return true;
                });
                foreach (var sender in new[] { unlisted, listed, known })
                {
                    forwarder.Send(sender.Seal(forwarder.Node.Id, new Ping { Token = Token }));
                    await forwarder.Settle();
                    Expect.Equal(Token, FramesFor(sender, forwarder).OfType<Pong>().Single().Token);
                }
                Expect.Equal("", forwarder.Log);
            }
        }

        public static async Task StaleSealOfAMemberIsAnsweredWithPings()
        {
            using (var forwarder = await ScriptedForwarder.Attached())
            {
                var ann = forwarder.NewMember();
                forwarder.Say(new Roster { Attached = [ann.Id], Gone = [] });
                forwarder.Send(ann.Seal(forwarder.Node.Id, forwarder.HelloOf(ann)));
                ann.NowUs += 400 * Sealer.SecondUs;
                forwarder.Send(ann.Seal(forwarder.Node.Id));
                ann.NowUs -= 400 * Sealer.SecondUs;
                int pings = 0;
                await forwarder.Until(() =>
                {
                    pings += FramesFor(ann, forwarder).OfType<Ping>().Count(ping => ping.Token == 0);
                    return pings >= 2;
                });
            }
        }

        /// <summary>The frames for a member that it has not read yet.</summary>
        private static Frame[] FramesFor(Sealer member, ScriptedForwarder forwarder) => forwarder.Received
            .Where(parts => SealedMessage.IsMarked(parts) && SealedMessage.Read(parts).Destination == member.Id)
            .Select(member.Seals.Open).Where(parts => parts != null)
            .SelectMany(parts => Envelope.Decode(parts).Frames).ToArray();
#endif
    }
}
