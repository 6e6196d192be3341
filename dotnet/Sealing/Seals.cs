using System;
using System.Collections.Generic;
using System.Security.Cryptography;
using ZmqAgents.Wire;

namespace ZmqAgents.Sealing
{
    /// <summary>Seals and opens what crosses a forwarder without the cluster key (SPEC.md section 12.7).</summary>
    /// <remarks>
    /// <para>Whatever <see cref="Open"/> returns was sealed for this node by a holder of the cluster key, within five
    /// minutes by the two clocks. It is returned at most once, and never behind a later envelope of the same path. So
    /// to the node, all tampering looks like a loss or a delay.</para>
    /// <para>Like the sockets, it belongs to the node's thread, which seals each message as it sends it. So messages
    /// leave in the order of their stamps, and no cipher is used twice at once.</para>
    /// </remarks>
    internal sealed class Seals : IDisposable
    {
        /// <summary>In either direction, so that a seal holds no longer than a tombstone.</summary>
        public const long MaxAgeUs = 300000000;

        private static readonly DateTime Epoch = new DateTime(1970, 1, 1, 0, 0, 0, DateTimeKind.Utc);
        private static readonly RandomNumberGenerator Random = RandomNumberGenerator.Create();

        private readonly NodeId _own;
        private readonly Ciphers _ciphers;
        private readonly Func<long> _clockUs;
        private readonly Func<byte[]> _nonce;
        private readonly Senders _senders = new Senders();
        private long _stamp;

        /// <summary>It seals with the first secret, and opens with any.</summary>
        public Seals(NodeId own, byte[][] secrets, Func<long> clockUs, Func<byte[]> nonce)
        {
            _own = own;
            _ciphers = new Ciphers(secrets);
            _clockUs = clockUs;
            _nonce = nonce;
        }

        /// <summary>The system's time, in microseconds since 1970.</summary>
        public static long WallUs() => (DateTime.UtcNow - Epoch).Ticks / 10;

        /// <summary>Returns a nonce. A counter would repeat if a virtual machine went back to a snapshot.</summary>
        public static byte[] RandomNonce()
        {
            var nonce = new byte[Cipher.NonceBytes];
            lock (Random) // the nodes of a process share it
            {
                Random.GetBytes(nonce);
            }
            return nonce;
        }

        /// <summary>Returns an envelope as it goes to the forwarder. One for the forwarder stays as it is.</summary>
        public IList<ArraySegment<byte>> Seal(long path, IList<ArraySegment<byte>> envelope)
        {
            if (SealedMessage.IsForForwarder(envelope))
            {
                return envelope;
            }
            long nowUs = _clockUs();
            // Stamps rise while the clock stands or is set back a little. Further ahead, receivers would refuse them.
            bool isAhead = nowUs <= _stamp && _stamp < nowUs + MaxAgeUs;
            _stamp = isAhead ? _stamp + 1 : nowUs;
            return SealedMessage.Write(envelope, _ciphers.Of(_own, _stamp)[0], path, _stamp, _nonce());
        }

        /// <summary>
        /// Returns the envelope as it was sealed; null if it is repeated or overtaken. Throws
        /// <see cref="ProtocolException"/>, whose text has nothing that the forwarder could choose.
        /// </summary>
        public List<ArraySegment<byte>> Open(IList<ArraySegment<byte>> parts)
        {
            var message = SealedMessage.Read(parts);
            if (message.Source == _own || message.Destination != _own)
            {
                throw new ProtocolException(WireCode.Malformed, "it is not sealed for this process");
            }
            var envelope = Decrypt(message);
            long nowUs = _clockUs();
            CheckAge(message, nowUs);
            return _senders.Admit(message.Source, message.Path, message.Stamp, nowUs) ? envelope : null;
        }

        public void Dispose() => _ciphers.Dispose();

        private List<ArraySegment<byte>> Decrypt(SealedMessage message)
        {
            foreach (var cipher in _ciphers.Of(message.Source, message.Stamp))
            {
                var envelope = message.Open(cipher);
                if (envelope != null)
                {
                    return envelope;
                }
            }
            throw new ProtocolException(WireCode.Malformed, "it was changed, or its sender has another cluster key");
        }

        private static void CheckAge(SealedMessage message, long nowUs)
        {
            if (message.Stamp >= nowUs - MaxAgeUs && message.Stamp <= nowUs + MaxAgeUs)
            {
                return;
            }
            double aheadSeconds = ((double)message.Stamp - nowUs) / 1e6;
            string direction = aheadSeconds > 0 ? "ahead of" : "behind";
            throw new StaleSealException(
                message.Source,
                $"process {message.Source} sealed it at a time {Math.Abs(aheadSeconds):F0} s {direction} this host's "
                + $"clock. With sealed://, the clocks of all hosts must agree within {MaxAgeUs / 1000000} s");
        }
    }
}
