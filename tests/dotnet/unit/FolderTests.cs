using System;
using System.Diagnostics;
using System.IO;
using System.Linq;
using ZmqAgents.Nodes;
using ZmqAgents.Platform;
using ZmqAgents.Wire;

namespace ZmqAgents.Tests
{
    /// <summary>The folder of the unnamed cluster (SPEC.md section 6.6).</summary>
    internal static class FolderTests
    {
        public static void IdsAreThoseOfTheSpecification()
        {
            Expect.Equal("b5867e15d4171aab", Folder.IdOf("/srv/app/current"));
            Expect.Equal("ab486e3bb9d47764", Folder.IdOf("/home/zoë/shop"));
        }

        public static void ReleasesShareTheIdOfTheLinkCurrent() => InTree(root =>
        {
            Link(root + "/releases/1", root + "/current");
            var old = new Folder(root + "/releases/1/api", null);
            ExpectPaths(old, root + "/releases/1/api", root + "/current/api");

            Link(root + "/releases/2", root + "/current");
            Expect.Equal(true, new Folder(root + "/releases/2/api", null).Admits(old.Ids));
            Expect.Equal(false, new Folder(root + "/releases/2", null).Admits(old.Ids));
        });

        public static void SpelledPathCountsUnlessItIsStale() => InTree(root =>
        {
            Link(root + "/releases/1", root + "/live");
            ExpectPaths(new Folder(root + "/releases/1", root + "/live/"), root + "/releases/1", root + "/live");
            ExpectPaths(new Folder(root + "/releases/2", root + "/live"), root + "/releases/2");
            ExpectPaths(new Folder("/", "/"), "/");
        });

        public static void PathThatCannotBeResolvedCountsAsItIs() =>
            InTree(root => ExpectPaths(new Folder(root + "/unreachable", null), root + "/unreachable"));

        public static void DeletedFolderIsNobodyElses() =>
            Expect.Equal(false, new Folder(null, null).Admits(new Folder(null, null).Ids));

        public static void AdvertCarriesTheIdsAndOneWithoutIsFoundAnywhere()
        {
            var folder = new Folder("/", null);
            Expect.Equal(folder.Ids.Single(), Advertised(folder).Single());
            Expect.Equal(true, folder.Admits(Advertised(null)));
        }

        public static void NameOrKeyLiftsTheLimit()
        {
            Expect.Equal(true, new RuntimeSettings { Cluster = "default" }.Read().Folder != null);
            Expect.Equal(null, new RuntimeSettings { Cluster = "shop" }.Read().Folder);
            Expect.Equal(null, new RuntimeSettings { ClusterKey = Sealer.OldKey }.Read().Folder);
            Expect.Equal(null, SettingsTests.ReadWith("ZMQAGENTS_INSECURE_LAN", "1").Folder);
        }

        private static string[] Advertised(Folder folder)
        {
            byte[] packet = MdnsPackets.Response(MdnsPackets.Query(), NodeId.Make(1), "default", new string[0], folder);
            return MdnsPackets.ReadAdverts(packet, "default").Single().Folders;
        }

        private static void ExpectPaths(Folder folder, params string[] paths) =>
            Expect.Equal(string.Join(",", paths.Select(Folder.IdOf)), string.Join(",", folder.Ids));

        private static void Link(string target, string name) =>
            Process.Start("ln", $"-sfn \"{target}\" \"{name}\"").WaitForExit();

        private static void InTree(Action<string> test)
        {
            string root = Path.Combine(Files.Resolve(Path.GetTempPath()), Guid.NewGuid().ToString("N"));
            Directory.CreateDirectory(root + "/releases/1/api");
            Directory.CreateDirectory(root + "/releases/2/api");
            try
            {
                test(root);
            }
            finally
            {
                Directory.Delete(root, recursive: true);
            }
        }
    }
}
