namespace ZmqAgents.Wire
{
    /// <summary>The CRC-32 of zlib.</summary>
    internal static class Crc32
    {
        public static uint Of(byte[] data)
        {
            uint crc = uint.MaxValue;
            foreach (byte one in data)
            {
                crc ^= one;
                for (int bit = 0; bit < 8; bit++)
                {
                    crc = (crc & 1) != 0 ? crc >> 1 ^ 0xedb88320 : crc >> 1;
                }
            }
            return ~crc;
        }
    }
}
