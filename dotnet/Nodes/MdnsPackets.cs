using System;
using System.Collections.Generic;
using System.Linq;
using System.Net;
using System.Net.Sockets;
using System.Text;
using System.Text.RegularExpressions;
using ZmqAgents.Wire;

namespace ZmqAgents.Nodes
{
    /// <summary>What a TXT record says of a node. Anyone on the network can forge one.</summary>
    internal sealed class Advert
    {
        public NodeId Id;
        public List<IPEndPoint> Endpoints;

        /// <summary>The ids of its <see cref="Folder"/>; none if it belongs to no folder.</summary>
        public string[] Folders;
    }

    /// <summary>
    /// Writes and reads the packets of a one-shot query (SPEC.md section 6.6). No input makes a reader throw.
    /// </summary>
    internal static class MdnsPackets
    {
        public const int Port = 5353;

        /// <summary>The largest packet, by RFC 6762, section 17.</summary>
        public const int MaxBytes = 9000;

        public const int MaxClusterBytes = 200;

        public static readonly IPAddress Group = IPAddress.Parse("224.0.0.251");

        private const string Service = "_zmqagents._tcp.local";
        private const int Head = 12, MaxEndpoints = 16;
        private const byte Ptr = 12, Txt = 16, Internet = 1;
        private const byte LifeSeconds = 10;  // the most that RFC 6762, section 6.7, allows in such a response

        private static readonly byte[] Question =
            Service.Split('.').SelectMany(Counted).Concat(new byte[] { 0, 0, Ptr, 0, Internet }).ToArray();

        /// <summary>A query for instances of the service.</summary>
        /// <remarks>Its id is random, since Python's zeroconf ignores a copy of anybody's recent packet.</remarks>
        public static byte[] Query() => Guid.NewGuid().ToByteArray().Take(2)
            .Concat(new byte[] { 0, 0, 0, 1, 0, 0, 0, 0, 0, 0 }).Concat(Question).ToArray();

        /// <summary>Whether the packet is a standard query whose first question asks for instances.</summary>
        public static bool IsQuery(byte[] packet)
        {
            const int ResponseAndOpcode = 0xf8, ClassBytes = 2;  // a bit of the class only asks for unicast
            return packet.Length >= Head + Question.Length && (packet[2] & ResponseAndOpcode) == 0
                && Number(packet, 4) > 0
                && Enumerable.Range(0, Question.Length - ClassBytes).All(i => packet[Head + i] == Question[i]);
        }

        /// <summary>The response to a query: its id and question, a PTR record, and the node's TXT record.</summary>
        public static byte[] Response(
            byte[] query, NodeId node, string cluster, IEnumerable<string> endpoints, Folder folder)
        {
            string id = string.Concat(node.ToBytes().Select(one => one.ToString("x2")));
            var texts = new[] { "txtvers=1", "cluster=" + cluster, "node=" + id }
                .Concat(endpoints.Take(MaxEndpoints).Select((one, i) => $"e{i}={one.Replace("tcp://", "")}"));
            if (folder != null)
            {
                texts = texts.Concat(new[] { "folder=" + string.Join(",", folder.Ids) });
            }
            byte[] head = { query[0], query[1], 0x84, 0, 0, 1, 0, 2, 0, 0, 0, 0 };  // an authoritative response
            byte[] service = { 0xc0, Head };  // a pointer to the question's name
            byte[] instance = Counted(id).Concat(service).ToArray();
            return head.Concat(Question).Concat(Record(service, Ptr, instance))
                .Concat(Record(instance, Txt, texts.SelectMany(Counted).ToArray())).ToArray();
        }

        /// <summary>The valid adverts of that cluster in a response.</summary>
        public static List<Advert> ReadAdverts(byte[] packet, string cluster) =>
            ReadTexts(packet).Select(text => AdvertOf(text, cluster)).Where(advert => advert != null).ToList();

        /// <summary>The next packet, or an empty one if it is lost.</summary>
        public static byte[] Receive(Socket socket, out IPEndPoint sender)
        {
            var packet = new byte[MaxBytes];
            EndPoint from = new IPEndPoint(IPAddress.Any, 0);
            int size = 0;
            try
            {
                size = socket.ReceiveFrom(packet, ref from);
            }
            catch (SocketException)
            {
                // Its checksum is wrong. Windows also reports a packet that is too long, and that an earlier one of
                // ours has met a closed port.
            }
            sender = (IPEndPoint)from;
            Array.Resize(ref packet, size);
            return packet;
        }

        private static IEnumerable<byte> Counted(string text) =>
            new[] { (byte)Texts.Utf8.GetByteCount(text) }.Concat(Texts.Utf8.GetBytes(text));

        private static IEnumerable<byte> Record(byte[] name, byte type, byte[] data) => name
            .Concat(new byte[] { 0, type, 0, Internet, 0, 0, 0, LifeSeconds })
            .Concat(new[] { (byte)(data.Length >> 8), (byte)data.Length }).Concat(data);

        private static Advert AdvertOf(Dictionary<string, byte[]> text, string cluster)
        {
            Func<string, byte[]> bytesOf = key => text.ContainsKey(key) ? text[key] : new byte[0];
            Func<string, string> valueOf = key => Encoding.ASCII.GetString(bytesOf(key));
            string hex = valueOf("node");
            if (valueOf("txtvers") != "1" || !bytesOf("cluster").SequenceEqual(Texts.Utf8.GetBytes(cluster))
                || !Regex.IsMatch(hex, @"\A[0-9a-fA-F]{32}\z"))
            {
                return null;
            }
            var id = Enumerable.Range(0, NodeId.Size).Select(i => Convert.ToByte(hex.Substring(2 * i, 2), 16));
            var advert = new Advert
            {
                Id = new NodeId(id.ToArray(), 0),
                Endpoints = Enumerable.Range(0, MaxEndpoints).Select(i => EndpointOf(valueOf("e" + i)))
                    .Where(endpoint => endpoint != null).ToList(),
                Folders = valueOf("folder") == "" ? new string[0] : valueOf("folder").Split(','),
            };
            return advert.Id.IsNode ? advert : null;
        }

        private static IPEndPoint EndpointOf(string text)
        {
            string host;
            int port;
            IPAddress address = null;
            bool isValid = Seeds.Split("tcp://" + text, out host, out port) && IPAddress.TryParse(host, out address);
            return isValid ? new IPEndPoint(address, port) : null;
        }

        /// <summary>The keys and values of each TXT record. Parsing stops at malformed data.</summary>
        private static IEnumerable<Dictionary<string, byte[]>> ReadTexts(byte[] packet)
        {
            if (packet.Length < Head)
            {
                yield break;
            }
            int questions = Number(packet, 4), records = Number(packet, 6) + Number(packet, 8) + Number(packet, 10);
            int at = Head;
            for (; questions > 0 && at >= 0; questions--)
            {
                at = SkipName(packet, at);
                at += at < 0 ? 0 : 4;
            }
            for (; records > 0 && at >= 0; records--)
            {
                at = SkipName(packet, at);
                if (at < 0 || at + 10 > packet.Length || at + 10 + Number(packet, at + 8) > packet.Length)
                {
                    break;
                }
                int size = Number(packet, at + 8);
                if (Number(packet, at) == Txt)
                {
                    yield return ReadText(packet, at + 10, size);
                }
                at += 10 + size;
            }
        }

        private static int Number(byte[] data, int at) => data[at] << 8 | data[at + 1];

        /// <summary>The offset after the name; -1 if it is truncated.</summary>
        private static int SkipName(byte[] data, int at)
        {
            while (at >= 0 && at < data.Length)
            {
                if (data[at] == 0)
                {
                    return at + 1;
                }
                if ((data[at] & 0xc0) == 0xc0) // a compression pointer
                {
                    return at + 2;
                }
                at += 1 + data[at];
            }
            return -1;
        }

        private static Dictionary<string, byte[]> ReadText(byte[] data, int at, int size)
        {
            var keys = new Dictionary<string, byte[]>();
            int end = at + size;
            while (at < end && at + 1 + data[at] <= end)
            {
                int length = data[at], equals = Array.IndexOf(data, (byte)'=', at + 1, length);
                if (equals > 0)
                {
                    string key = Encoding.ASCII.GetString(data, at + 1, equals - at - 1).ToLowerInvariant();
                    var value = new byte[at + 1 + length - equals - 1];
                    Array.Copy(data, equals + 1, value, 0, value.Length);
                    if (!keys.ContainsKey(key))
                    {
                        keys.Add(key, value);
                    }
                }
                at += 1 + length;
            }
            return keys;
        }
    }
}
