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

        /// <summary>Classifies a monitor's event of a failed handshake.</summary>
        public static Rejection Of(int code, int value)
        {
            const int MechanismMismatch = 0x11000002;
            bool isMismatch = code == Zmq.HandshakeFailedProtocol && value == MechanismMismatch;
            return isMismatch ? Rejection.OneWithoutKey : Rejection.Unexplained;
        }

        /// <summary>Describes a process that has dialled this one.</summary>
        public static string OfClient(Rejection rejection, bool hasKey)
        {
            const string Same = "; give both the same cluster key (ZMQAGENTS_CLUSTER_KEY) and cluster";
            if (rejection == Rejection.OneWithoutKey)
            {
                return hasKey ? "has no cluster key, and this process has one" + Same
                    : "has a cluster key, and this process has none" + Same;
            }
            return hasKey ? "has another cluster key, or none, or is another program" + Same
                : "has a cluster key and this process has none, or is another program" + Same;
        }

        /// <summary>Describes what was dialled as a member. A seed may be a forwarder by mistake.</summary>
        public static string OfMember(Rejection rejection, bool hasKey) =>
            OfClient(rejection, hasKey) + ", unless it is a forwarder: a " + NeedsSealed;

        /// <summary>Describes what was dialled as a forwarder.</summary>
        public static string OfForwarder(Rejection rejection, bool hasKey, bool isSealed)
        {
            if (isSealed)
            {
                return "lacks this cluster's forwarder key, or has another cluster name, or is another program. A "
                    + "forwarder at sealed:// needs the output of `zmqagents keygen --forwarder` and the members' "
                    + "--cluster, never the cluster key";
            }
            if (!hasKey)
            {
                return "has a key and this process has none, or is another program; set this process's "
                    + "ZMQAGENTS_CLUSTER_KEY_FILE. A " + NeedsSealed;
            }
            return rejection == Rejection.OneWithoutKey ? "has no key, and this process has one. A " + NeedsSealed
                : "has another key, or none, or another cluster name, or is another program. A " + NeedsSealed;
        }
    }
}
