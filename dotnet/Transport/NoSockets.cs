using System;
using System.Collections.Generic;
using System.Threading;
using ZmqAgents.Wire;

namespace ZmqAgents.Transport
{
    /// <summary>The transport of an isolated node. It only waits, and never loads libzmq.</summary>
    internal sealed class NoSockets : ISockets
    {
        private readonly ManualResetEventSlim _woken = new ManualResetEventSlim();

        public List<string> Endpoints { get; } = new List<string>();

        public Connection Dial(string endpoint, int attempt, double now)
        {
            throw new TransportException("this node is isolated");
        }

        public void Close(Connection connection)
        {
        }

        public bool Send(Connection by, NodeId to, IList<ArraySegment<byte>> parts) => false;

        public void Wake() => _woken.Set();

        public void Poll(double seconds, Func<bool> hasWork, Func<double> readClock)
        {
            _woken.Reset(); // before the look, or work that is posted in between would wait
            if (seconds > 0 && !hasWork())
            {
                _woken.Wait((int)Math.Ceiling(Math.Min(seconds, 1) * 1000));
            }
        }

        public void Close()
        {
        }
    }
}
