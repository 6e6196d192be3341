using System;
using ZmqAgents.Transport;

namespace ZmqAgents.Tests
{
    /// <summary>The settings for sealed forwarders, and their slips.</summary>
    internal static class SealSettingsTests
    {
        private static string ForwarderKey => ClusterKey.Parse(Sealer.OldKey, "default", "key").ForwarderKey().Text;

        public static void BrokerUrlMixesTheSchemes()
        {
            var settings = Keyed();
            settings.BrokerUrl = "Sealed://a:1/, b:2,sealed://[::1]:3";
            Expect.Equal("sealed://a:1 tcp://b:2 sealed://[::1]:3", string.Join(" ", settings.Read().Forwarders));
        }

        public static void ForwarderKeyIsRefusedAsEitherKey()
        {
            Refused("clusterKey is a forwarder's key", settings => settings.ClusterKey = ForwarderKey);
            Refused("otherClusterKey is a forwarder's key", settings => settings.OtherClusterKey = ForwarderKey);
        }

        public static void SealedNeedsAKey() => Refused("sealed://, which needs a cluster key", settings =>
        {
            settings.BrokerUrl = "tcp://127.0.0.1:1,sealed://127.0.0.1:2";
            settings.ClusterKey = null;
        });

        public static void SealedNeedsAPort() =>
            Refused("write sealed://host:port", settings => settings.BrokerUrl = "sealed://127.0.0.1");

        public static void SealedIsNoSeed() =>
            Refused("move that endpoint to brokerUrl", settings => settings.Seeds = "a:1,sealed://127.0.0.1:2");

        public static void KeyInTheUrlIsNotShown() =>
            Refused("'sealed://***@a:1'", settings => settings.BrokerUrl = $"sealed://{ForwarderKey}@a:1");

        public static void KeyInsteadOfItsFileIsNotShown()
        {
            Environment.SetEnvironmentVariable("ZMQAGENTS_CLUSTER_KEY_FILE", ForwarderKey);
            try
            {
                Refused("has a key instead of the path", settings => settings.ClusterKey = null);
            }
            finally
            {
                Environment.SetEnvironmentVariable("ZMQAGENTS_CLUSTER_KEY_FILE", null);
            }
        }

        private static RuntimeSettings Keyed() =>
            new RuntimeSettings { ClusterKey = Sealer.OldKey, Listen = "loopback" };

        private static void Refused(string text, Action<RuntimeSettings> slip)
        {
            var settings = Keyed();
            slip(settings);
            string error = Expect.Throws<ConfigException>(() => settings.Read()).ToString();
            Expect.Contains(text, error);
            Expect.Equal(false, error.Contains(ForwarderKey.Substring(20)) || error.Contains(Sealer.OldKey));
        }
    }
}
