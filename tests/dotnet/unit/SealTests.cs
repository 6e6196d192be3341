#if NET // Mono has no AesGcm
using System;
using System.Collections.Generic;
using System.Linq;
using ZmqAgents.Sealing;
using ZmqAgents.Wire;
using static ZmqAgents.Tests.Sealer;

namespace ZmqAgents.Tests
{
    /// <summary>The rules of seals, without sockets.</summary>
    internal static class SealTests
    {
        private const long MaxAgeUs = 300 * SecondUs;

        public static void EnvelopesOfAnySizeOpenAsTheyWereSealed()
        {
            Sealer ann = new Sealer(), bob = new Sealer();
            foreach (int size in new[] { 0, 1, 4096, 4097, 65535, 65536, (1 << 18) - 1, 1 << 18, 5 << 18 })
            {
                var payload = new byte[size];
                new Random(size).NextBytes(payload);
                var plain = ann.Plain(bob.Id, new Hello { Payload = payload });
                var message = ann.Seals.Seal(1, plain);
                Expect.Equal(true, message.Count <= plain.Count + 1, "it has about as many parts:");
                Expect.Equal(true, message.All(part => part.Count <= 1 << 18), "its parts are small:");
                var opened = bob.Seals.Open(message);
                Expect.Equal(plain.Count, opened.Count);
                Expect.Equal(true, plain.Zip(opened).All(pair => pair.First.AsSpan().SequenceEqual(pair.Second)));
            }
        }

        public static void OnlyAnEnvelopeForTheForwarderStaysReadable()
        {
            Sealer ann = new Sealer(), bob = new Sealer();
            var bye = new Bye { Text = "salary" };
            Expect.Equal(true, Joined(ann.Seal(default, bye)).AsSpan().IndexOf("salary"u8) >= 0);
            Expect.Equal(-1, Joined(ann.Seal(bob.Id, bye)).AsSpan().IndexOf("salary"u8));
        }

        public static void NoncesDiffer()
        {
            var nonces = Enumerable.Range(0, 100).Select(_ => VectorFile.Hex(Seals.RandomNonce()));
            Expect.Equal(100, nonces.Distinct().Count());
        }

        public static void AnyChangedByteAndAnyCutIsRefusedAndUsesUpNoStamp()
        {
            Sealer ann = new Sealer(), bob = new Sealer();
            byte[] whole = Joined(ann.Seal(bob.Id));
            for (int at = 0; at < whole.Length; at++)
            {
                byte[] changed = whole.ToArray();
                changed[at] ^= 0x80;
                bob.Refuses(Parts(changed));
                bob.Refuses(Parts(whole[..at]));
            }
            bob.Refuses(Parts(whole, new byte[1]));
            Expect.Equal(true, bob.Accepts(Parts(whole[..50], new byte[0], whole[50..^3], whole[^3..])));
        }

        public static void HugeMessageIsRefusedBeforeItIsCopied()
        {
            Sealer ann = new Sealer(), bob = new Sealer();
            var parts = ann.Seal(bob.Id).Concat(Enumerable.Repeat<ArraySegment<byte>>(new byte[1 << 20], 256)).ToList();
            long before = GC.GetAllocatedBytesForCurrentThread();
            Expect.Equal(WireCode.TooLarge, bob.Refuses(parts).Code);
            Expect.Equal(true, GC.GetAllocatedBytesForCurrentThread() - before < 1 << 20);
        }

        public static void EnvelopeForAnotherNodeIsRefused() => new Sealer().Refuses(new Sealer().Seal(NodeId.Make(1)));

        public static void EnvelopeOfTheNodeItselfIsRefused()
        {
            var ann = new Sealer();
            ann.Refuses(ann.Seal(ann.Id));
        }

        public static void StampsRiseWhileTheClockStandsOrIsSetBackALittle()
        {
            var ann = new Sealer();
            long start = ann.NowUs;
            Expect.Equal(start, NextStamp(ann));
            Expect.Equal(start + 1, NextStamp(ann));
            ann.NowUs = start + 2 - MaxAgeUs;
            Expect.Equal(start + 2, NextStamp(ann));
            Expect.Equal(ann.NowUs, NextStamp(ann), "300 s ahead, the stamp follows the clock:");
        }

        public static void SealHoldsForFiveMinutesEitherWay()
        {
            foreach (int sign in new[] { 1, -1 })
            {
                Sealer ann = new Sealer(), bob = new Sealer();
                var message = ann.Seal(bob.Id);
                bob.NowUs = ann.NowUs + sign * (MaxAgeUs + 1);
                Expect.Contains(sign > 0 ? "300 s behind" : "300 s ahead of", bob.Refuses(message).Message);
                bob.NowUs -= sign;
                Expect.Equal(true, bob.Accepts(message));
            }
        }

        public static void RepeatedOrOvertakenEnvelopeIsDropped()
        {
            Sealer ann = new Sealer(), bob = new Sealer();
            var sent = Enumerable.Range(0, 3).Select(_ => ann.Seal(bob.Id)).ToList();
            Expect.Equal("True False True False False", Outcomes(bob, sent[0], sent[0], sent[2], sent[1], sent[2]));
        }

        public static void PathsHaveTheirOwnOrderAfterTheFirstEnvelope()
        {
            Sealer ann = new Sealer(), bob = new Sealer();
            var sent = new[] { 2, 1, 2, 1 }.Select(path => ann.Seal(bob.Id, path: path)).ToList();
            Expect.Equal("True False True True", Outcomes(bob, sent[1], sent[0], sent[3], sent[2]));
        }

        public static void SenderIsHeardAgainAfterBothClocksWereSetBack()
        {
            Sealer ann = new Sealer(), bob = new Sealer();
            Expect.Equal(true, bob.Accepts(ann.Seal(bob.Id)));
            ann.NowUs = bob.NowUs -= 3600 * SecondUs;
            var message = ann.Seal(bob.Id);
            Expect.Equal("True False", Outcomes(bob, message, message));
        }

        public static void SenderThatWasSilentLongestIsForgotten()
        {
            var senders = new Senders();
            var ids = Enumerable.Range(0, 16385).Select(number => NodeId.Make(number)).ToList();
            ids.SkipLast(1).ToList().ForEach(id => senders.Admit(id, path: 1, stamp: 1, nowUs: 0));
            senders.Admit(ids[0], path: 1, stamp: 2, nowUs: 0);
            senders.Admit(ids[^1], path: 1, stamp: 1, nowUs: 0);
            Expect.Equal(false, senders.Admit(ids[0], path: 1, stamp: 1, nowUs: 0));
            Expect.Equal(false, senders.Admit(ids[2], path: 1, stamp: 1, nowUs: 0));
            Expect.Equal(true, senders.Admit(ids[1], path: 1, stamp: 1, nowUs: 0));
        }

        public static void MadeUpSendersLeaveABoundedNumberOfCiphers()
        {
            Sealer ann = new Sealer(), bob = new Sealer();
            Expect.Equal(true, bob.Accepts(ann.Seal(bob.Id)));
            var ciphers = Internals.Private<Ciphers>(bob.Seals, "_ciphers");
            for (int number = 0; number < Ciphers.MaxCached; number++)
            {
                ciphers.Of(NodeId.Make(number), stamp: 0);
            }
            Expect.Equal(true, ciphers.Count <= Ciphers.MaxCached);
            Expect.Equal(true, bob.Accepts(ann.Seal(bob.Id)));
        }

        public static void OnlyNeighbouringRoundsOfARotationOpenEachOthersSeals()
        {
            string[][] rounds = [[OldKey], [OldKey, NewKey], [NewKey, OldKey], [NewKey]];
            for (int round = 1; round < rounds.Length; round++)
            {
                Sealer earlier = new Sealer(rounds[round - 1]), later = new Sealer(rounds[round]);
                Expect.Equal(true, later.Accepts(earlier.Seal(later.Id)) && earlier.Accepts(later.Seal(earlier.Id)));
            }
            var last = new Sealer(rounds[3]);
            last.Refuses(new Sealer(rounds[1]).Seal(last.Id));
        }

        public static void SealOfAnotherClusterIsRefused()
        {
            var bob = new Sealer();
            bob.Refuses(new Sealer(cluster: "other").Seal(bob.Id));
        }

        private static long NextStamp(Sealer sender) => SealedMessage.Read(sender.Seal(NodeId.Make(1))).Stamp;

        private static string Outcomes(Sealer receiver, params IList<ArraySegment<byte>>[] messages) =>
            string.Join(" ", messages.Select(receiver.Accepts));
    }
}
#endif
