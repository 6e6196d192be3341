using System;
using System.Collections.Generic;

namespace ZmqAgents.Nodes
{
    /// <summary>Timers that run on the node's thread.</summary>
    internal sealed class Timers
    {
        private readonly SortedSet<Timer> _timers = new SortedSet<Timer>();
        private long _count;

        /// <summary>When the next one is due; infinity if there is none.</summary>
        public double Next => _timers.Count > 0 ? _timers.Min.At : double.PositiveInfinity;

        public Timer Set(double at, Action act)
        {
            var timer = new Timer(at, ++_count, act);
            _timers.Add(timer);
            return timer;
        }

        /// <summary>Does nothing if the timer is null or has fired.</summary>
        public void Cancel(Timer timer)
        {
            if (timer != null)
            {
                _timers.Remove(timer);
            }
        }

        public void Run(double now)
        {
            while (Next <= now)
            {
                var timer = _timers.Min;
                _timers.Remove(timer);
                timer.Act();
            }
        }

        internal sealed class Timer : IComparable<Timer>
        {
            private readonly long _number;

            public Timer(double at, long number, Action act)
            {
                At = at;
                _number = number;
                Act = act;
            }

            public double At { get; }

            public Action Act { get; }

            public int CompareTo(Timer other) =>
                At != other.At ? At.CompareTo(other.At) : _number.CompareTo(other._number);
        }
    }
}
