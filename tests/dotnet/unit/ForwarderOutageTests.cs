#if NET // Mono has no AesGcm
using System;
using System.Linq;
using System.Threading.Tasks;
using ZmqAgents.Members;
using ZmqAgents.Wire;

namespace ZmqAgents.Tests
{
    /// <summary>Events for a subscriber to which only a forwarder leads, while that is away.</summary>
    internal static class ForwarderOutageTests
    {
        public static async Task EventsAndSubscriptionsWaitForTheForwarder()
        {
            using var scene = await Scene.Start();
            await scene.Publish();
            await scene.LoseForwarder();
            await scene.Publish();
            await Task.Delay(TimeSpan.FromSeconds(Homes.WaitSeconds + 0.5)); // the outage
            await scene.Publish();
            await scene.AdmitSubscriber();
            Expect.Equal(3, await scene.Forwarder.Read(node => node.Traffic.Publishing.LoadOf(scene.Ann.Id)));
        }

        public static async Task SubscriberThatTheForwarderReportsGoneIsNotAwaited()
        {
            using var scene = await Scene.Start();
            scene.Forwarder.Say(new Roster { Attached = [], Gone = [scene.Ann.Id] });
            await scene.LoseForwarder();
            Expect.Equal(false, await scene.IsSubscribedInAMinute());
        }

        public static async Task OverdueEventIsReportedAndTheNextOneIsRefused()
        {
            using var scene = await Scene.Start();
            await scene.Publish();
            await scene.Forwarder.Read(node => node.Outage.WaitSeconds = 0);
            await scene.LoseForwarder();
            await scene.Forwarder.Until(() => scene.Forwarder.Log.Contains("waited 0 s for a forwarder"));
            var error = await Expect.ThrowsAsync<UndeliverableException>(scene.Publish);
            Expect.Contains("only through a forwarder", error.Message);
            await scene.AdmitSubscriber();
            await scene.Publish();
        }

        public static async Task SubscriberThatDoesNotReturnWithTheForwarderIsGivenUp()
        {
            using var scene = await Scene.Start();
            await scene.Forwarder.Read(node => node.Outage.ReattachSeconds = 0);
            await scene.LoseForwarder();
            Expect.Equal(true, await scene.IsSubscribedInAMinute());
            scene.Forwarder.Say(ScriptedForwarder.RosterOf());
            await Internals.Until(scene.Forwarder.Runtime, node => !node.Outage.HasStrandedHost("billing/a"));
            Expect.Equal(false, await scene.IsSubscribedInAMinute());
        }

        public static async Task EventThatStillWaitsAtTheStopIsReported()
        {
            using var scene = await Scene.Start();
            await scene.LoseForwarder();
            await scene.Publish();
            await scene.Forwarder.Runtime.StopAsync(TimeSpan.Zero);
            Expect.Contains("does not reach billing/a: this process has stopped", scene.Forwarder.Log);
        }

        private sealed class Scene : IDisposable
        {
            public ScriptedForwarder Forwarder;
            public Sealer Ann;

            public static async Task<Scene> Start()
            {
                var forwarder = await ScriptedForwarder.Attached();
                var scene = new Scene { Forwarder = forwarder, Ann = forwarder.NewMember() };
                await Internals.Until(forwarder.Runtime, node =>
                {
                    node.Peers.All.ToList().ForEach(peer => peer.HasTold = true); // scripted members send no table
                    return node.Sync.Joined.IsCompleted;
                });
                await scene.AdmitSubscriber();
                return scene;
            }

            public Task Publish() => Forwarder.Runtime.PublishMessageAsync("order", new TopicId("orders", "a"));

            public Task AdmitSubscriber()
            {
                var hello = Forwarder.HelloOf(Ann);
                var record = Record.Decode(hello.Payload);
                record.Types["billing"] = new HostedType { Policy = "by_key", Weight = 1 };
                record.Subscriptions["s"] = new SubscriptionEntry { Match = "orders", AgentType = "billing" };
                hello.Payload = record.Encode();
                Forwarder.Say(ScriptedForwarder.RosterOf(Ann.Id));
                Forwarder.Send(Ann.Seal(Forwarder.Node.Id, hello));
                return Internals.Until(Forwarder.Runtime, node => node.Table.Find(Ann.Id) != null);
            }

            /// <summary>Ends the forwarder, and skips the time until the subscriber counts as dead.</summary>
            public async Task LoseForwarder()
            {
                Forwarder.Say(new Bye());
                await Forwarder.Until(() => Forwarder.Log.Contains("does not relay"));
                await Forwarder.Read(node =>
                {
                    node.Table.Forget(Ann.Id);
                    return true;
                });
            }

            public Task<bool> IsSubscribedInAMinute() =>
                Forwarder.Read(node => node.Homes.Subscribers("orders", node.Now + 60).Count > 0);

            public void Dispose() => Forwarder.Dispose();
        }
    }
}
#endif
