using System;
using System.IO;
using System.Linq;
using System.Threading;
using System.Threading.Tasks;
using ZmqAgents.Transport;

namespace ZmqAgents.Tests
{
    /// <summary>The user key (SPEC.md section 11). test_user_key.py has its access rights, and Python's side.</summary>
    internal static class UserKeyTests
    {
        public static void CreatorsThatRaceGetOneKeyAndLeaveNoDraft() => WithHome(folder =>
        {
            var start = new Barrier(8);
            var keys = Enumerable.Range(0, start.ParticipantCount).Select(i => Task.Factory.StartNew(() =>
            {
                start.SignalAndWait();
                return UserKey.Read();
            }, TaskCreationOptions.LongRunning)).ToList();
            Expect.Equal(1, keys.Select(key => key.Result).Distinct().Count());
            Expect.Equal(folder + "/local.key", Directory.GetFiles(folder).Single());
        });

        public static void ItIsNoClusterKey() => WithHome(folder =>
        {
            var settings = new RuntimeSettings().Read();
            Expect.Equal(File.ReadAllText(folder + "/local.key"), settings.Keys.Single().Text + "\n");
            Expect.Equal(false, settings.HasClusterKey);
            Expect.Equal("127.0.0.1", settings.Listen.Single());
        });

        public static void OtherSettingsNeedNoFile() => WithHome(folder =>
        {
            Expect.Equal(0, SettingsTests.ReadWith("ZMQAGENTS_INSECURE_LAN", "1").Keys.Length);
            new RuntimeSettings { ClusterKey = Sealer.OldKey }.Read();
            new RuntimeSettings { TestCluster = new Testing.TestCluster() }.Read();
            Expect.Equal(false, Directory.Exists(folder));
        });

        public static void DamagedFileIsRefusedAndKept() => WithHome(folder =>
        {
            string key = UserKey.Read();
            foreach (string content in new[] { "", key.Substring(1), key + "\n" + key, "# mine\n" + key })
            {
                File.WriteAllText(folder + "/local.key", content);
                string error = Expect.Throws<ConfigException>(() => new RuntimeSettings().Read()).ToString();
                Expect.Contains("local.key, is empty or damaged. Delete it", error);
                Expect.Equal(false, error.Contains(key.Substring(10)));
                Expect.Equal(content, File.ReadAllText(folder + "/local.key"));
            }
        });

        public static void OnlyARuntimeThatLooksForNobodyDoesWithoutTheFile() => WithHome(folder =>
        {
            File.WriteAllText(folder, "a file is in the folder's place");
            var seeded = new RuntimeSettings { Discovery = "none", Seeds = "127.0.0.1:1" };
            Expect.Contains("Set XDG_STATE_HOME", Expect.Throws<ConfigException>(() => seeded.Read()).Message);

            var temporary = new RuntimeSettings { Discovery = "none" }.Read().Keys.Single();
            Expect.Equal(temporary.Text, seeded.Read().Keys.Single().Text);
            Expect.Throws<ConfigException>(() => new RuntimeSettings().Read());
        });

        /// <summary>Passes the folder of the key, which doesn't exist yet.</summary>
        private static void WithHome(Action<string> test)
        {
            string usual = Environment.GetEnvironmentVariable("XDG_STATE_HOME");
            var home = Directory.CreateDirectory(Path.Combine(Path.GetTempPath(), Guid.NewGuid().ToString("N")));
            Environment.SetEnvironmentVariable("XDG_STATE_HOME", home.FullName);
            try
            {
                test(home.FullName + "/zmqagents");
            }
            finally
            {
                Environment.SetEnvironmentVariable("XDG_STATE_HOME", usual);
                home.Delete(recursive: true);
            }
        }
    }
}
