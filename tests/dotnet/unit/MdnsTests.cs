using System;
using System.Collections.Generic;
using System.Linq;
using System.Text;
using ZmqAgents.Nodes;
using ZmqAgents.Wire;

namespace ZmqAgents.Tests
{
    /// <summary>The packets of mDNS, which anyone on the network can send.</summary>
    internal static class MdnsTests
    {
        private static readonly NodeId Id = new NodeId(Enumerable.Repeat((byte)0xab, NodeId.Size).ToArray(), 0);
        private static readonly string[] Endpoints = { "tcp://10.0.0.5:5555", "tcp://[fd00::5]:5555" };

        public static void LoneProcessBacksOff() =>
            Expect.Equal("0 1 3 7 15 25", QueryTimes(new QuerySchedule(canBeFound: true), 30, second => true));

        public static void ProcessThatNobodyCanFindKeepsAskingOften() =>
            Expect.Equal("0 1 3 5 7", QueryTimes(new QuerySchedule(canBeFound: false), 8, second => true));

        public static void BackOffBeginsAnewWhenTheOthersAreLost() =>
            Expect.Equal("0 10 12 13 15", QueryTimes(new QuerySchedule(canBeFound: true), 16, second => second >= 12));

        private static string QueryTimes(QuerySchedule schedule, int seconds, Func<int, bool> isAlone)
        {
            var times = new List<int>();
            for (int now = 0; now < seconds; now++)
            {
                if (now == 0 || schedule.IsDue(now, isAlone(now)))
                {
                    schedule.Asked(now);
                    times.Add(now);
                }
            }
            return string.Join(" ", times);
        }

        public static void AResponseNamesTheNodeAndItsEndpoints()
        {
            var advert = MdnsPackets.ReadAdverts(Response(), "café").Single();
            Expect.Equal(Id, advert.Id);
            Expect.Equal(string.Join(" ", Endpoints), string.Join(" ", advert.Endpoints.Select(one => "tcp://" + one)));
            Expect.Equal(0, MdnsPackets.ReadAdverts(Response(), "cafe").Count);
        }

        public static void OnlyAWholeQueryForTheServiceIsOne()
        {
            byte[] query = MdnsPackets.Query();
            Expect.Equal(true, MdnsPackets.IsQuery(query));
            Expect.Equal(false, Truncations(query).Any(MdnsPackets.IsQuery));
            Expect.Equal(false, MdnsPackets.IsQuery(Response()));
            Expect.Equal(false, MdnsPackets.IsQuery(Replaced(query, "_tcp", "_udp")));
        }

        public static void QueriesDifferSoThatNoResponderDropsOneAsADuplicate()
        {
            var queries = Enumerable.Range(0, 20).Select(_ => BitConverter.ToString(MdnsPackets.Query()));
            Expect.Equal(true, queries.Distinct().Count() > 15);
        }

        public static void ATruncatedResponseHasNoAdvert() =>
            Expect.Equal(0, Truncations(Response()).Sum(packet => MdnsPackets.ReadAdverts(packet, "café").Count));

        public static void ARecordWithAnotherVersionOrAnInvalidIdIsIgnored()
        {
            foreach (string start in new[] { "-1", "0x", "+1", " 1", "zz", "00" })
            {
                byte[] packet = Replaced(Response(), "node=ab", "node=" + start);
                Expect.Equal(0, MdnsPackets.ReadAdverts(packet, "café").Count, start);
            }
            Expect.Equal(0, MdnsPackets.ReadAdverts(Replaced(Response(), "txtvers=1", "txtvers=2"), "café").Count);
        }

        public static void NoDamagedPacketMakesAReaderThrow()
        {
            var random = new Random(1);
            byte[][] valid = { MdnsPackets.Query(), Response() };
            int queries = 0, adverts = 0;
            for (int i = 0; i < 20000; i++)
            {
                var packet = (byte[])valid[i % 2].Clone();
                for (int changes = random.Next(1, 4); changes > 0; changes--)
                {
                    packet[random.Next(packet.Length)] = (byte)random.Next(256);
                }
                Array.Resize(ref packet, random.Next(4) == 0 ? random.Next(2 * packet.Length) : packet.Length);
                queries += MdnsPackets.IsQuery(packet) ? 1 : 0;
                adverts += MdnsPackets.ReadAdverts(packet, "café").Count;
            }
            Expect.Equal(true, queries > 100 && adverts > 100, "the damage must leave some packets readable:");
        }

        private static byte[] Response() => MdnsPackets.Response(MdnsPackets.Query(), Id, "café", Endpoints, null);

        private static IEnumerable<byte[]> Truncations(byte[] packet) =>
            Enumerable.Range(0, packet.Length).Select(size => packet.Take(size).ToArray());

        private static byte[] Replaced(byte[] packet, string old, string text)
        {
            var latin = Encoding.GetEncoding("iso-8859-1");
            return latin.GetBytes(latin.GetString(packet).Replace(old, text));
        }
    }
}
