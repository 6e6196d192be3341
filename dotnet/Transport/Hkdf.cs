using System.Linq;
using System.Security.Cryptography;
using System.Text;

namespace ZmqAgents.Transport
{
    /// <summary>HKDF-SHA256 (RFC 5869), which netstandard2.0 lacks.</summary>
    internal static class Hkdf
    {
        /// <summary>Returns the first block of output, 32 bytes.</summary>
        public static byte[] Derive(byte[] secret, string salt, byte[] info)
        {
            byte[] pseudorandom;
            using (var extract = new HMACSHA256(Encoding.ASCII.GetBytes(salt)))
            {
                pseudorandom = extract.ComputeHash(secret);
            }
            using (var expand = new HMACSHA256(pseudorandom))
            {
                return expand.ComputeHash(info.Concat(new byte[] { 1 }).ToArray());
            }
        }
    }
}
