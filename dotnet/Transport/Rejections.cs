namespace ZmqAgents.Transport
{
    /// <summary>How a handshake has failed.</summary>
    internal enum Rejection
    {
        /// <summary>It has not failed.</summary>
        None,

        /// <summary>Only one side has a key.</summary>
        OneWithoutKey,

        /// <summary>The other side has ended it without a reason.</summary>
        Unexplained,
    }

    /// <summary>Explains failed handshakes to the user. No text advises giving a forwarder the cluster key.</summary>
    internal static class Rejections
    {
        private const string NeedsSealed =
            "forwarder with a key from `zmqagents keygen --forwarder` needs sealed:// in brokerUrl";

        // A failed handshake seldom tells these causes apart.
        private const string LacksUserKey = "lacks this user's key. It may be another user's, or of release 0.13.0 or "
            + "older, or have a cluster key or ZMQAGENTS_INSECURE_LAN. Run both as one user, with the same "
            + "XDG_STATE_HOME, and restart old processes with this release";

        private const string HasKey = "has a key, or is another program, and this process has ZMQAGENTS_INSECURE_LAN "
            + "and no key; set that variable in all processes or none";

        /// <summary>Precedes the description of a peer that neither completes nor ends a first handshake.</summary>
        public const string Silent = "accepts connections, but has not completed a handshake yet. Unless it is stopped "
            + "or its link is very slow, it";

        /// <summary>Classifies a monitor's event of a failed handshake.</summary>
        public static Rejection Of(int code, int value)
        {
            const int MechanismMismatch = 0x11000002;
            bool isMismatch = code == Zmq.HandshakeFailedProtocol && value == MechanismMismatch;
            return isMismatch ? Rejection.OneWithoutKey : Rejection.Unexplained;
        }

        /// <summary>Describes a process that has dialled this one.</summary>
        public static string OfClient(Rejection rejection, ClusterKey[] keys)
        {
            const string Same = "give both the same cluster key (ZMQAGENTS_CLUSTER_KEY) and cluster";
            if (keys.Length == 0)
            {
                return $"{HasKey}, or {Same}";
            }
            if (keys[0].IsUserKey)
            {
                return $"{LacksUserKey}, or {Same}";
            }
            return rejection == Rejection.OneWithoutKey ? "has no cluster key, and this process has one; " + Same
                : "has another cluster key, or none, or is another program; " + Same;
        }

        /// <summary>Describes what was dialled as a member. A seed may be a forwarder by mistake.</summary>
        public static string OfMember(Rejection rejection, ClusterKey[] keys) =>
            OfClient(rejection, keys) + ", unless it is a forwarder: a " + NeedsSealed;

        /// <summary>Describes what was dialled as a forwarder.</summary>
        public static string OfForwarder(Rejection rejection, ClusterKey[] keys, bool isSealed)
        {
            if (isSealed)
            {
                return "lacks this cluster's forwarder key, or has another cluster name, or is another program. A "
                    + "forwarder at sealed:// needs the output of `zmqagents keygen --forwarder` and the members' "
                    + "--cluster, never the cluster key";
            }
            if (keys.Length == 0 || keys[0].IsUserKey)
            {
                string cause = keys.Length == 0 ? HasKey : LacksUserKey;
                return $"{cause}, or set this process's ZMQAGENTS_CLUSTER_KEY_FILE. A {NeedsSealed}";
            }
            return rejection == Rejection.OneWithoutKey ? "has no key, and this process has one. A " + NeedsSealed
                : "has another key, or none, or another cluster name, or is another program. A " + NeedsSealed;
        }
    }
}
