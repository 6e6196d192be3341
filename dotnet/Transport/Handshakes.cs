using System;

namespace ZmqAgents.Transport
{
    /// <summary>
    /// The time limits of handshakes, and the time that a slow link gets for them (SPEC.md sections 1 and 6.4). All
    /// times are in seconds.
    /// </summary>
    internal static class Handshakes
    {
        /// <summary>When a first handshake is reported: before a call gives up finding a host.</summary>
        public const double SilentAfter = 4;

        private const int RoundTrips = 4; // of TCP, ZMTP's greeting and CURVE
        private const double Longest = 5; // a dial that takes longer has waited for something other than its link
        private const int Extra = 4; // a poor link loses some of their packets

        /// <summary>When libzmq starts a handshake again. Both limits allow round trips of 3 s.</summary>
        public static int LimitOf(bool hasKey) => hasKey ? 12 : 8;

        /// <summary>How long a handshake takes on a link, by the duration of a dial.</summary>
        public static double ByDial(double seconds) => Math.Min(seconds, Longest);

        /// <summary>How long a handshake takes on a link, by its round trip.</summary>
        public static double ByRoundTrip(double seconds) => ByDial(RoundTrips * seconds);

        /// <summary>What a link with this handshake gets on top of each wait for a connection.</summary>
        public static double ExtraFor(double handshake) => Extra * handshake;
    }
}
