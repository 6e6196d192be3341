using System;
using System.IO;
using System.Linq;
using System.Text;
using ZmqAgents.Nodes;

namespace ZmqAgents.Tests
{
    /// <summary>Settings and key files, as shells and editors leave them.</summary>
    internal static class SettingsTests
    {
        public static void VariableThatStartsWithAQuoteIsRefused()
        {
            foreach (string name in new[] { "CLUSTER", "CLUSTER_KEY", "CLUSTER_KEY_FILE", "SEEDS", "PORT", "LISTEN" })
            {
                string error = Refusal(() => ReadWith("ZMQAGENTS_" + name, $"\"{Sealer.OldKey}\""));
                Expect.Contains($"ZMQAGENTS_{name} starts with a quote", error);
            }
        }

        public static void SettingThatStartsWithAQuoteIsRefused() =>
            Expect.Contains("remove the quotes", Refusal(() => new RuntimeSettings { Cluster = "'shop'" }.Read()));

        public static void CommentAfterTheClustersNameIsRefused() =>
            Expect.Contains("on a line of its own", Refusal(() => ReadWith("ZMQAGENTS_CLUSTER", "shop # live")));

        public static void ByteOrderMarkBeforeTheClustersNameIsRefused() =>
            Expect.Contains("byte order mark", Refusal(() => new RuntimeSettings { Cluster = "\uFEFFshop" }.Read()));

        public static void NameMayContainAQuoteOrAHash()
        {
            Expect.Equal("ann's#1", ReadWith("ZMQAGENTS_CLUSTER", "ann's#1\r").Cluster);
            Expect.Equal("shop #1", new RuntimeSettings { Cluster = "shop #1" }.Read().Cluster);
        }

        public static void KeyFileMayHaveAByteOrderMarkAndCrlf()
        {
            foreach (var encoding in new[] { Encoding.UTF8, Encoding.Unicode })
            {
                Expect.Equal(Sealer.OldKey, ReadKeyFile($"# ours\r\n{Sealer.OldKey}\r\n", encoding).Keys.Single().Text);
            }
        }

        public static void ConcatenatedKeyFilesMayEachHaveAByteOrderMark()
        {
            string plain = $"{Sealer.OldKey}\n# the old key\n{Sealer.NewKey}\n";
            var marked = ReadKeyFile(plain.Replace("#", "\uFEFF#"), Encoding.UTF8);
            Expect.Equal(2, marked.Keys.Count());
        }

        public static void QuotedKeyInAFileIsRefused() =>
            Expect.Contains("remove the quotes", Refusal(() => ReadKeyFile($"\"{Sealer.OldKey}\"\n", Encoding.UTF8)));

        private static NodeSettings ReadKeyFile(string text, Encoding encoding)
        {
            string file = Path.GetTempFileName();
            try
            {
                File.WriteAllText(file, text, encoding);
                return ReadWith("ZMQAGENTS_CLUSTER_KEY_FILE", file);
            }
            finally
            {
                File.Delete(file);
            }
        }

        private static NodeSettings ReadWith(string variable, string value)
        {
            Environment.SetEnvironmentVariable(variable, value);
            try
            {
                return new RuntimeSettings().Read();
            }
            finally
            {
                Environment.SetEnvironmentVariable(variable, null);
            }
        }

        /// <summary>The error's text, which must not show the key.</summary>
        private static string Refusal(Action read)
        {
            string error = Expect.Throws<ConfigException>(read).Message;
            Expect.Equal(false, error.Contains(Sealer.OldKey));
            return error;
        }
    }
}
