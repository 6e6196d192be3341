using System;
using System.Linq;
using System.Threading;
using System.Threading.Tasks;
using ZmqAgents.Testing;
using static ZmqAgents.Tests.Internals;

namespace ZmqAgents.Tests
{
    /// <summary>What only a test cluster has. test_test_cluster.py compares the rest with a sidecar.</summary>
    internal static class TestClusterTests
    {
        private static readonly AgentId Ann = new AgentId("diary", "ann");
        private static readonly TimeSpan Day = TimeSpan.FromDays(1);

        public static Task HandlerStartsFromAGivenState() => InNew(async (cluster, runtime) =>
        {
            cluster.States[Ann] = "{\"texts\":[\"old\"]}";
            await runtime.SendOnceAsync<string>("new", Ann, "id-1");
            Expect.Equal("{\"texts\":[\"old\",\"new\"]}", cluster.States[Ann]);
        });

        public static Task OnlyARepeatingReminderOutlastsItsFiring() => InNew(async (cluster, runtime) =>
        {
            await runtime.RemindAsync(Ann, "tea", "once", TimeSpan.Zero);
            await runtime.RemindAsync(Ann, "jam", "daily", Day + Day, Day);
            await cluster.FireReminderAsync(Ann, "daily");
            await cluster.FireReminderAsync(Ann, "once");

            Expect.Equal("jam tea", string.Join(" ", cluster.GetState<Diary.Pages>(Ann).Texts));
            var left = cluster.Reminders.Single();
            Expect.Equal("diary/ann daily 2 1", $"{left.Agent} {left.Name} {left.Due.Days} {left.Every?.Days}");
            await Expect.ThrowsAsync<InvalidOperationException>(() => cluster.FireReminderAsync(Ann, "once"));
        });

        public static Task MistakesNameTheWayOut() => InNew(async (cluster, runtime) =>
        {
            var second = await Expect.ThrowsAsync<ConfigException>(() => With(cluster, null));
            Expect.Contains("one runtime at a time", second.Message);
            var job = await Expect.ThrowsAsync<RemoteException>(() => runtime.SubmitAsync(1, new AgentId("py"), "j"));
            Expect.Contains("register one as 'py'", job.Message);
            var early = await Expect.ThrowsAsync<InvalidOperationException>(() => new TestCluster().WaitForIdleAsync());
            Expect.Contains("set RuntimeSettings.TestCluster", early.Message);
        });

        public static async Task EndlessJobKeepsItBusyAndFailsAtTheStop()
        {
            var shared = new TestCluster();
            await With(shared, async (cluster, runtime) =>
            {
                await runtime.SubmitAsync("hang", Ann, "job");
                await Expect.ThrowsAsync<TimeoutException>(() => cluster.WaitForIdleAsync(TimeSpan.FromSeconds(0.05)));
            });
            await With(shared, (cluster, runtime) =>
                Expect.ThrowsAsync<RemoteException>(() => runtime.JobResultAsync<string>(Ann, "job")));
            Expect.Equal(0, shared.States.Count);
        }

        private static Task InNew(Func<TestCluster, DistributedRuntime, Task> test) => With(new TestCluster(), test);

        private static async Task With(TestCluster cluster, Func<TestCluster, DistributedRuntime, Task> test)
        {
            string log = "";
            var settings = new RuntimeSettings { TestCluster = cluster, Log = text => log += text };
            var runtime = await DistributedRuntime.CreateAsync(settings);
            await RoutedAgent.RegisterAsync(runtime, "diary", () => new Diary { Script = EchoOrHang });
            await runtime.StartAsync();
            try
            {
                await Within(test(cluster, runtime));
                Expect.Equal("", log);
            }
            finally
            {
                await runtime.StopAsync(TimeSpan.Zero);
            }
        }

        private static async Task<string> EchoOrHang(string text, CancellationToken token)
        {
            await Task.Delay(text == "hang" ? Timeout.Infinite : 0, token);
            return text;
        }
    }
}
