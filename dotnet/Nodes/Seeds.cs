using System;
using System.Collections.Generic;
using System.Linq;
using System.Net;
using System.Net.Sockets;
using System.Threading.Tasks;
using ZmqAgents.Wire;

namespace ZmqAgents.Nodes
{
    /// <summary>Endpoints to dial: the configured seeds, and those of lost members.</summary>
    internal sealed class Seeds
    {
        private const double Every = 1;
        private const double LostSeconds = 600;
        private const int MaxLost = 64;

        private readonly Node _node;
        private readonly Action<string> _dial;
        private readonly Dictionary<string, double> _lost = new Dictionary<string, double>();
        private readonly Dictionary<string, NodeId> _known = new Dictionary<string, NodeId>();

        /// <summary>
        /// <paramref name="dial"/> is called repeatedly with each endpoint, and dials it if no node is known there.
        /// </summary>
        public Seeds(Node node, Action<string> dial)
        {
            _node = node;
            _dial = dial;
        }

        /// <summary>Whether the host names of seeds are still being resolved.</summary>
        public bool IsLooking { get; private set; }

        /// <summary>
        /// Whether it is <c>tcp://address:port</c> with a numeric address, as honest peers always send.
        /// </summary>
        public static bool IsNumeric(string endpoint)
        {
            string host;
            int port;
            IPAddress address;
            return Split(endpoint, out host, out port) && IPAddress.TryParse(host, out address);
        }

        /// <summary>Splits <c>tcp://host:port</c>; an IPv6 address is in brackets.</summary>
        public static bool Split(string endpoint, out string host, out int port)
        {
            const string Scheme = "tcp://";
            int colon = endpoint.LastIndexOf(':');
            host = "";
            port = 0;
            if (!endpoint.StartsWith(Scheme, StringComparison.Ordinal) || colon <= Scheme.Length)
            {
                return false;
            }
            host = endpoint.Substring(Scheme.Length, colon - Scheme.Length);
            bool isIPv6 = host[0] == '[' && host[host.Length - 1] == ']';
            host = isIPv6 ? host.Substring(1, host.Length - 2) : host;
            return int.TryParse(endpoint.Substring(colon + 1), out port) && port > 0 && port < 65536
                && host.Length > 0 && (isIPv6 || host.IndexOf(':') < 0) && host.IndexOfAny("/@ ;".ToCharArray()) < 0;
        }

        /// <summary>The endpoints of all addresses to which the host name resolves.</summary>
        public static async Task<List<string>> Resolve(string endpoint)
        {
            string host;
            int port;
            if (IsNumeric(endpoint))
            {
                return new List<string> { endpoint };
            }
            Split(endpoint, out host, out port);
            var found = new List<string>();
            try
            {
                foreach (var address in await Dns.GetHostAddressesAsync(host).ConfigureAwait(false))
                {
                    found.Add(address.AddressFamily == AddressFamily.InterNetworkV6 ? $"tcp://[{address}]:{port}"
                        : $"tcp://{address}:{port}");
                }
            }
            catch (SocketException)
            {
                // the name may resolve later
            }
            return found;
        }

        public void Start()
        {
            IsLooking = _node.Settings.Seeds.Length > 0;
            Look();
        }

        /// <summary>Adds the endpoint of a lost member.</summary>
        public void Add(List<string> endpoints)
        {
            foreach (string endpoint in endpoints.Take(MaxLost - _lost.Count))
            {
                _lost[endpoint] = _node.Now + LostSeconds;
            }
        }

        /// <summary>Records the node at an endpoint, which need not be dialled while that node is known.</summary>
        public void Known(string endpoint, NodeId id) => _known[endpoint] = id;

        private async void Look()
        {
            foreach (string endpoint in _lost.Where(one => one.Value < _node.Now).Select(one => one.Key).ToList())
            {
                _lost.Remove(endpoint);
            }
            _lost.Keys.ToList().ForEach(Dial);
            var found = new List<string>();
            foreach (string seed in _node.Settings.Seeds)
            {
                found.AddRange(IsNumeric(seed) ? new List<string> { seed } : await Resolve(seed).ConfigureAwait(false));
            }
            _node.Post(() =>
            {
                IsLooking = false;
                found.ForEach(Dial);
                _node.Timers.Set(_node.Now + Every, Look);
            });
        }

        private void Dial(string endpoint)
        {
            NodeId known;
            bool isKnown = _known.TryGetValue(endpoint, out known);
            if (isKnown && (known == _node.Id || (_node.Peers.Find(known)?.HasPath ?? false)))
            {
                return;
            }
            _known.Remove(endpoint);
            _dial(endpoint);
        }
    }
}
