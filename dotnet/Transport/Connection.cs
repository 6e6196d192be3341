using System;
using ZmqAgents.Wire;

namespace ZmqAgents.Transport
{
    /// <summary>
    /// A DEALER connected to one endpoint. libzmq reconnects automatically. If it gives up, or is rejected,
    /// <see cref="IsOver"/> indicates that the connection must be recreated.
    /// </summary>
    internal sealed class Connection
    {
        private const double GivesUpAfter = 1;
        private const double TimedOut = 0.9; // of a handshake's limit; libzmq doesn't say why a handshake has ended

        private readonly Socket _monitor;
        private readonly double _handshakeLimit;
        private double _endedAt = double.PositiveInfinity;
        private bool _isConnected;
        private bool _hasFailed;

        public Connection(Socket socket, Socket monitor, string endpoint, long number, double now, bool hasKey)
        {
            Socket = socket;
            _monitor = monitor;
            Endpoint = endpoint;
            Number = number;
            IsSealed = Schemes.IsSealed(endpoint);
            _handshakeLimit = Handshakes.LimitOf(hasKey);
            DialledAt = now;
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

        /// <summary>When the last attempt to connect began.</summary>
        public double DialledAt { get; private set; }

        /// <summary>Whether the endpoint has accepted it, and its first handshake is under way.</summary>
        public bool IsInFirstHandshake => _isConnected && !WasUp;

        /// <summary>How long a handshake takes, by the last one and round trips since; 0 before the first.</summary>
        public double Handshake { get; private set; }

        /// <summary>What its link adds to each wait for a connection.</summary>
        public double Extra => Handshakes.ExtraFor(Handshake);

        /// <summary>Whether the endpoint refuses connections.</summary>
        public bool IsRefused { get; private set; }

        /// <summary>How the other side has rejected the handshake.</summary>
        public Rejection Rejection { get; private set; }

        /// <summary>Whether it must be closed and dialled again.</summary>
        public bool IsOver(double now) => _hasFailed || now > _endedAt + GivesUpAfter;

        /// <summary>Records a round trip. The shortest measurement counts, so a passing delay is forgotten.</summary>
        public void Timed(double roundTrip) => Handshake = Math.Min(Handshake, Handshakes.ByRoundTrip(roundTrip));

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
                    DialledAt = now;
                    break;
                case Zmq.Connected:
                    _endedAt = double.PositiveInfinity;
                    _isConnected = true;
                    IsRefused = false;
                    break;
                case Zmq.HandshakeSucceeded:
                    IsUp = WasUp = true;
                    Handshake = Handshakes.ByDial(now - DialledAt);
                    IsRefused = false;
                    Rejection = Rejection.None;
                    break;
                case Zmq.Closed:
                    IsRefused = now < DialledAt + 0.5;
                    break;
                case Zmq.Disconnected:
                    _endedAt = now;
                    DownSince = IsUp ? now : DownSince;
                    IsUp = _isConnected = false;
                    break;
                case Zmq.HandshakeFailed:
                case Zmq.HandshakeFailedProtocol:
                case Zmq.HandshakeFailedAuth:
                    if (code == Zmq.HandshakeFailed && now - DialledAt >= TimedOut * _handshakeLimit)
                    {
                        break; // a timeout says nothing about the key, and libzmq dials again
                    }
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
