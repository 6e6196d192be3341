using System;
using System.Collections.Generic;
using ZmqAgents.Wire;

namespace ZmqAgents.Transport
{
    /// <summary>What a running node needs of its transport. <see cref="Sockets"/> describes the members.</summary>
    internal interface ISockets
    {
        List<string> Endpoints { get; }

        Connection Dial(string endpoint, int attempt, double now);

        void Close(Connection connection);

        bool Send(Connection by, NodeId to, IList<ArraySegment<byte>> parts);

        void Wake();

        void Poll(double seconds, Func<bool> hasWork, Func<double> readClock);

        void Close();
    }
}
