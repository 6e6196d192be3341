using System;
using ZmqAgents.Wire;

namespace ZmqAgents.Transport
{
    /// <summary>
    /// A DEALER connected to one endpoint. libzmq reconnects automatically. If it gives up, or a handshake fails,
    /// <see cref="IsOver"/> indicates that the connection must be recreated.
    /// </summary>
    internal sealed class Connection
    {
        private const double GivesUpAfter = 1;

        private readonly Socket _monitor;
        private double _endedAt = double.PositiveInfinity;
        private double _dialledAt;
        private bool _hasFailed;

        public Connection(Socket socket, Socket monitor, string endpoint, long number, double now)
        {
            Socket = socket;
            _monitor = monitor;
            Endpoint = endpoint;
            Number = number;
            IsSealed = Schemes.IsSealed(endpoint);
            _dialledAt = now;
            DownSince = now;
        }

        public Socket Socket { get; }

        public Socket Monitor => _monitor;

        public string Endpoint { get; }

        /// <summary>Tells it from the node's other connections. Seals name it as their path.</summary>
        public long Number { get; }

        /// <summary>Whether it leads to a sealed forwarder. Nothing on the wire can change that.</summary>
        public bool IsSealed { get; }

        /// <summary>Whether the handshake is done, and nothing has ended the connection since.</summary>
        public bool IsUp { get; private set; }

        /// <summary>Whether it was ever up.</summary>
        public bool WasUp { get; private set; }

        /// <summary>When it was lost, or created if it was never up.</summary>
        public double DownSince { get; private set; }

        /// <summary>Whether the endpoint refuses connections.</summary>
        public bool IsRefused { get; private set; }

        /// <summary>How the other side has rejected the handshake.</summary>
        public Rejection Rejection { get; private set; }

        /// <summary>Whether it must be closed and dialled again.</summary>
        public bool IsOver(double now) => _hasFailed || now > _endedAt + GivesUpAfter;

        /// <summary>Reads a monitor event, and returns whether <see cref="IsUp"/> has changed.</summary>
        public bool Read(double now)
        {
            bool wasUp = IsUp;
            var parts = _monitor.Receive(0);
            if (parts == null || parts.Count == 0 || parts[0].Count < 6)
            {
                return false;
            }
            int code = BitConverter.ToUInt16(parts[0].Array, parts[0].Offset);
            int value = BitConverter.ToInt32(parts[0].Array, parts[0].Offset + 2);
            switch (code)
            {
                case Zmq.ConnectDelayed:
                case Zmq.ConnectRetried:
                    _endedAt = double.PositiveInfinity;
                    _dialledAt = now;
                    break;
                case Zmq.Connected:
                    _endedAt = double.PositiveInfinity;
                    IsRefused = false;
                    break;
                case Zmq.HandshakeSucceeded:
                    IsUp = WasUp = true;
                    IsRefused = false;
                    Rejection = Rejection.None;
                    break;
                case Zmq.Closed:
                    IsRefused = now < _dialledAt + 0.5;
                    break;
                case Zmq.Disconnected:
                    _endedAt = now;
                    DownSince = IsUp ? now : DownSince;
                    IsUp = false;
                    break;
                case Zmq.HandshakeFailed:
                case Zmq.HandshakeFailedProtocol:
                case Zmq.HandshakeFailedAuth:
                    _hasFailed = true;
                    Rejection = Rejections.Of(code, value);
                    break;
            }
            return wasUp != IsUp;
        }

        public void Close()
        {
            Zmq.zmq_socket_monitor(Socket.Handle, null, 0);
            _monitor.Close();
            Socket.Close();
        }
    }
}
