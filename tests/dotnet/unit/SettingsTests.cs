using System;
using System.Collections.Generic;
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

        public static void KeyFileMayHaveCommentsAByteOrderMarkAndAnyLineEnds()
        {
            string text = $"{new string('#', 40)}\r\n  #ours\r {Sealer.OldKey}\t\r\n\n#{Sealer.NewKey}";
            Expect.Equal(Sealer.OldKey, ReadKeyFile(text, Encoding.UTF8).Keys.Single().Text);
        }

        public static void RefusalOfAKeyFileNamesTheLineAndTheCause()
        {
            string key = Sealer.OldKey;
            var causes = new Dictionary<string, string>
            {
                [$"{key} {Sealer.NewKey}"] = "line 1 has several words",
                [$"\r\n{key} # ours"] = "line 2 has several words",
                [$"{key}\u2028{key}"] = "line 1 has several words",
                [$"# ours\n\"{key}\""] = "line 2 has a quoted key: remove the quotes",
                [key + Sealer.NewKey] = "line 1 has two keys: put a line break",
                [$"{key}\n-----"] = "line 2 is not a key",
                [$"\r{key}x"] = "line 2 begins like a key",
                [$"{key}\n{key}\n{key}"] = "line 3 has a third key",
                [$"# {key}"] = "has no key",
                [key + new string('\n', 4096)] = "has over 4096 bytes",
            };
            foreach (var cause in causes)
            {
                Expect.Contains(cause.Value, Refusal(() => ReadKeyFile(cause.Key, Encoding.UTF8)));
            }
            Expect.Contains("line 1 is not UTF-8", Refusal(() => ReadKeyFile(key, Encoding.Unicode)));
            var latin = Encoding.GetEncoding("iso-8859-1");
            Expect.Contains("line 2 is not UTF-8", Refusal(() => ReadKeyFile(key + "\n# clé", latin)));
        }

        public static void ConcatenatedKeyFilesMayEachHaveAByteOrderMark()
        {
            string plain = $"{Sealer.OldKey}\n# the old key\n{Sealer.NewKey}\n";
            var marked = ReadKeyFile(plain.Replace("#", "\uFEFF#"), Encoding.UTF8);
            Expect.Equal(2, marked.Keys.Count());
        }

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

        internal static NodeSettings ReadWith(string variable, string value)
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
