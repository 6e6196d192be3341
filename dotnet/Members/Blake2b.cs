using System;

namespace ZmqAgents.Members
{
    /// <summary>BLAKE2b (RFC 7693) with an output of 8 bytes, as one number.</summary>
    internal static class Blake2b
    {
        private const int BlockBytes = 128;
        private const int OutputBytes = 8;

        private static readonly ulong[] Start =
        {
            0x6a09e667f3bcc908, 0xbb67ae8584caa73b, 0x3c6ef372fe94f82b, 0xa54ff53a5f1d36f1,
            0x510e527fade682d1, 0x9b05688c2b3e6c1f, 0x1f83d9abfb41bd6b, 0x5be0cd19137e2179,
        };

        private static readonly byte[,] Order =
        {
            { 0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15 },
            { 14, 10, 4, 8, 9, 15, 13, 6, 1, 12, 0, 2, 11, 7, 5, 3 },
            { 11, 8, 12, 0, 5, 2, 15, 13, 10, 14, 3, 6, 7, 1, 9, 4 },
            { 7, 9, 3, 1, 13, 12, 11, 14, 2, 6, 5, 10, 4, 0, 15, 8 },
            { 9, 0, 5, 7, 2, 4, 10, 15, 14, 1, 11, 12, 6, 8, 3, 13 },
            { 2, 12, 6, 10, 0, 11, 8, 3, 4, 13, 7, 5, 15, 14, 1, 9 },
            { 12, 5, 1, 15, 14, 13, 4, 10, 0, 7, 6, 3, 9, 2, 8, 11 },
            { 13, 11, 7, 14, 12, 1, 3, 9, 5, 0, 15, 4, 8, 6, 2, 10 },
            { 6, 15, 14, 9, 11, 3, 0, 8, 12, 2, 13, 7, 1, 4, 10, 5 },
            { 10, 2, 8, 4, 7, 6, 1, 5, 15, 11, 9, 14, 3, 12, 13, 0 },
        };

        /// <summary>The hash, read as a big-endian number.</summary>
        public static ulong Hash64(byte[] data)
        {
            var state = (ulong[])Start.Clone();
            state[0] ^= 0x01010000 ^ OutputBytes;
            int at = 0;
            for (; data.Length - at > BlockBytes; at += BlockBytes)
            {
                Compress(state, data, at, BlockBytes, isLast: false);
            }
            Compress(state, data, at, data.Length - at, isLast: true);
            ulong result = 0;
            for (int i = 0; i < OutputBytes; i++)
            {
                result = result << 8 | (state[0] >> 8 * i & 0xff);
            }
            return result;
        }

        private static void Compress(ulong[] state, byte[] data, int at, int size, bool isLast)
        {
            var words = new ulong[16];
            for (int i = 0; i < size; i++)
            {
                words[i / 8] |= (ulong)data[at + i] << 8 * (i % 8);
            }
            var v = new ulong[16];
            Array.Copy(state, v, 8);
            Array.Copy(Start, 0, v, 8, 8);
            v[12] ^= (ulong)(at + size);
            v[14] ^= isLast ? ulong.MaxValue : 0;
            for (int round = 0; round < 12; round++)
            {
                int row = round % 10;
                for (int i = 0; i < 8; i++)
                {
                    int shift = i / 4;  // first columns, then diagonals
                    int a = i % 4, b = 4 + (a + shift) % 4, c = 8 + (a + 2 * shift) % 4, d = 12 + (a + 3 * shift) % 4;
                    v[a] += v[b] + words[Order[row, 2 * i]];
                    v[d] = Rotate(v[d] ^ v[a], 32);
                    v[c] += v[d];
                    v[b] = Rotate(v[b] ^ v[c], 24);
                    v[a] += v[b] + words[Order[row, 2 * i + 1]];
                    v[d] = Rotate(v[d] ^ v[a], 16);
                    v[c] += v[d];
                    v[b] = Rotate(v[b] ^ v[c], 63);
                }
            }
            for (int i = 0; i < 8; i++)
            {
                state[i] ^= v[i] ^ v[i + 8];
            }
        }

        private static ulong Rotate(ulong value, int bits) => value >> bits | value << (64 - bits);
    }
}
