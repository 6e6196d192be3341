using System;

namespace ZmqAgents.Transport
{
    /// <summary>The schemes of endpoints. Nothing else decides whether a connection is sealed.</summary>
    internal static class Schemes
    {
        public const string Tcp = "tcp://";

        /// <summary>That of a forwarder which has only a forwarder key (SPEC.md section 12.7).</summary>
        public const string Sealed = "sealed://";

        public static bool IsSealed(string endpoint) => endpoint.StartsWith(Sealed, StringComparison.Ordinal);

        /// <summary>Where to connect for a forwarder's endpoint.</summary>
        public static string AsTcp(string endpoint) =>
            IsSealed(endpoint) ? Tcp + endpoint.Substring(Sealed.Length) : endpoint;

        /// <summary>The opposite of <see cref="AsTcp"/>.</summary>
        public static string AsSealed(string endpoint) => Sealed + endpoint.Substring(Tcp.Length);
    }
}
