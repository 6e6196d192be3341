using System;
using System.Security.Cryptography;

namespace ZmqAgents.Sealing
{
    /// <summary>
    /// .NET's <c>AesGcm</c> with one key. It is found by reflection, since netstandard2.0 lacks it. Not thread-safe.
    /// </summary>
    internal sealed class Cipher : IDisposable
    {
        public const int NonceBytes = 12;
        public const int TagBytes = 16;

        private const int KeyBytes = 32;

        private static readonly Type AesGcm = typeof(Aes).Assembly.GetType("System.Security.Cryptography.AesGcm");

        private readonly IDisposable _aes;
        private readonly Encryption _encrypt;
        private readonly Decryption _decrypt;

        /// <summary>Call <see cref="Require"/> first.</summary>
        public Cipher(byte[] key)
        {
            // .NET 8 has made the constructor without the tag's size obsolete, and earlier versions have no other.
            bool takesTagSize = AesGcm.GetConstructor(new[] { typeof(byte[]), typeof(int) }) != null;
            var arguments = takesTagSize ? new object[] { key, TagBytes } : new object[] { key };
            _aes = (IDisposable)Activator.CreateInstance(AesGcm, arguments);
            _encrypt = (Encryption)Delegate.CreateDelegate(typeof(Encryption), _aes, "Encrypt");
            _decrypt = (Decryption)Delegate.CreateDelegate(typeof(Decryption), _aes, "Decrypt");
        }

        private delegate void Encryption(byte[] nonce, byte[] plain, byte[] encrypted, byte[] tag, byte[] associated);

        private delegate void Decryption(byte[] nonce, byte[] encrypted, byte[] tag, byte[] plain, byte[] associated);

        /// <summary>Throws <see cref="ConfigException"/> unless this runtime has an <c>AesGcm</c> that works.</summary>
        public static void Require()
        {
            const string Advice = "brokerUrl has sealed://, which needs AesGcm, and this runtime has none that works. "
                + "Mono and .NET Framework lack it: run this program on .NET 8 or later";
            if (AesGcm == null)
            {
                throw new ConfigException(Advice);
            }
            try
            {
                using (var cipher = new Cipher(new byte[KeyBytes]))
                {
                    cipher.Encrypt(new byte[NonceBytes], new byte[1], new byte[1], new byte[TagBytes], new byte[1]);
                }
            }
            catch (Exception error) // Mono has the class, but its methods throw; so do .NET's without a system library
            {
                throw new ConfigException(Advice, error);
            }
        }

        /// <summary>Fills <paramref name="encrypted"/> and <paramref name="tag"/>.</summary>
        public void Encrypt(byte[] nonce, byte[] plain, byte[] encrypted, byte[] tag, byte[] associated) =>
            _encrypt(nonce, plain, encrypted, tag, associated);

        /// <summary>Fills <paramref name="plain"/>. Returns false if the tag doesn't match.</summary>
        public bool TryDecrypt(byte[] nonce, byte[] encrypted, byte[] tag, byte[] plain, byte[] associated)
        {
            try
            {
                _decrypt(nonce, encrypted, tag, plain, associated);
                return true;
            }
            catch (CryptographicException)
            {
                return false;
            }
        }

        public void Dispose() => _aes.Dispose();
    }
}
