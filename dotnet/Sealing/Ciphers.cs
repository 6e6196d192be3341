using System;
using System.Collections.Generic;
using ZmqAgents.Transport;
using ZmqAgents.Wire;

namespace ZmqAgents.Sealing
{
    /// <summary>Derives and caches the ciphers of each sender, which change with its stamps.</summary>
    internal sealed class Ciphers : IDisposable
    {
        /// <summary>A forwarder can make up senders and stamps. Beyond this, the cache starts anew.</summary>
        public const int MaxCached = 1024;

        /// <summary>A key serves for 268 s and at most 2^28 messages. Random nonces allow 2^32.</summary>
        private const int KeyShift = 28;

        private readonly byte[][] _secrets;
        private readonly Dictionary<Tuple<NodeId, ulong>, Cipher[]> _cached =
            new Dictionary<Tuple<NodeId, ulong>, Cipher[]>();

        public Ciphers(byte[][] secrets)
        {
            _secrets = secrets;
        }

        public int Count => _cached.Count;

        /// <summary>Returns a cipher for each secret. They are valid until the next call.</summary>
        public Cipher[] Of(NodeId sender, long stamp)
        {
            var name = Tuple.Create(sender, (ulong)stamp >> KeyShift);
            Cipher[] ciphers;
            if (_cached.TryGetValue(name, out ciphers))
            {
                return ciphers;
            }
            if (_cached.Count >= MaxCached)
            {
                Dispose();
            }
            ciphers = Array.ConvertAll(_secrets, secret => new Cipher(KeyOf(secret, sender, stamp)));
            _cached.Add(name, ciphers);
            return ciphers;
        }

        /// <summary>Empties the cache, whose ciphers hold native memory.</summary>
        public void Dispose()
        {
            foreach (var ciphers in _cached.Values)
            {
                Array.ForEach(ciphers, cipher => cipher.Dispose());
            }
            _cached.Clear();
        }

        /// <summary>Returns the key with which the sender seals at that stamp.</summary>
        private static byte[] KeyOf(byte[] secret, NodeId sender, long stamp)
        {
            var info = new byte[NodeId.Size + sizeof(ulong)];
            sender.CopyTo(info, 0);
            ulong generation = (ulong)stamp >> KeyShift;
            for (int at = info.Length - 1; at >= NodeId.Size; at--)
            {
                info[at] = (byte)generation;
                generation >>= 8;
            }
            return Hkdf.Derive(secret, "zmqagents seal 1", info);
        }
    }
}
