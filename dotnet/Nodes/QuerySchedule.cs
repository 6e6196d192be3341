using System;

namespace ZmqAgents.Nodes
{
    /// <summary>
    /// When to repeat an mDNS query. A lone process doubles its pauses (RFC 6762, section 5.2), since a newcomer finds
    /// it by a query of its own. They stay short enough to join the two sides after an outage of the network.
    /// </summary>
    internal sealed class QuerySchedule
    {
        public const double SeldomSeconds = 10;

        private const double FirstSeconds = 1;

        /// <summary>A process that answers no queries must find a newcomer before that one's calls fail.</summary>
        private const double HiddenSeconds = 2;

        private readonly double _longestPause;
        private double _askedAt;
        private double _pause;

        public QuerySchedule(bool canBeFound)
        {
            _longestPause = canBeFound ? SeldomSeconds : HiddenSeconds;
        }

        public void Asked(double now)
        {
            _askedAt = now;
            _pause = Math.Min(Math.Max(FirstSeconds, 2 * _pause), _longestPause);
        }

        public bool IsDue(double now, bool isAlone)
        {
            if (isAlone)
            {
                return now >= _askedAt + _pause;
            }
            _pause = 0; // if it loses the others, it asks at once, and backs off anew
            return now >= _askedAt + SeldomSeconds;
        }
    }
}
