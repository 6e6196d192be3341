#if NET // Mono has no AesGcm
using System.Linq;
using System.Threading.Tasks;
using ZmqAgents.Sealing;
using ZmqAgents.Wire;

namespace ZmqAgents.Tests
{
    /// <summary>How a runtime gets the tables of the members at a forwarder.</summary>
    internal static class JoinTests
    {
        /// <summary>A member can't respond until the forwarder has announced us, and then it sends HELLO.</summary>
        public static async Task PullIsRepeatedWithTheHandshakeUntilItIsAnswered()
        {
            using var forwarder = await ScriptedForwarder.Attached();
            var ann = forwarder.NewMember();
            var hello = forwarder.HelloOf(ann);
            forwarder.Say(new Roster { Attached = [ann.Id], Gone = [] });
            Expect.Equal(1, await PullsAfter(hello));
            hello.KnownSession = await forwarder.Read(node => node.Peers.Find(ann.Id).Link.Session);
            Expect.Equal(1, await PullsAfter(hello));
            Expect.Equal(0, await PullsAfter(new SyncPush
            {
                Token = 1, Last = true, Dead = [], Payload = Record.Pack(),
            }));
            Expect.Equal(0, await PullsAfter(hello));

            async Task<int> PullsAfter(Frame frame)
            {
                int read = forwarder.Received.Count;
                forwarder.Send(ann.Seal(forwarder.Node.Id, frame));
                await forwarder.Settle();
                await forwarder.Read(node => true); // a PONG leaves at once, but a pull only in the node's next turn
                await forwarder.Settle();
                return forwarder.Received.Skip(read).Where(SealedMessage.IsMarked)
                    .Where(parts => SealedMessage.Read(parts).Destination == ann.Id)
                    .SelectMany(parts => Envelope.Decode(ann.Seals.Open(parts)).Frames).OfType<SyncPull>().Count();
            }
        }
    }
}
#endif
