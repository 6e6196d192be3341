using System;

namespace ZmqAgents.Wire
{
    /// <summary>Why a peer's message was refused (SPEC.md section 9).</summary>
    internal enum WireCode
    {
        Left = 0,
        Malformed = 1,
        TooLarge = 2,
        UnknownKind = 3,
        BadField = 4,
        IllegalNow = 5,
        VersionMismatch = 6,
        WrongCluster = 7,
        WrongNode = 8,
        MissingPayload = 9,
        Full = 10,
    }

    /// <summary>A peer sent invalid input.</summary>
    internal class ProtocolException : Exception
    {
        public ProtocolException(WireCode code, string text)
            : base(text)
        {
            Code = code;
        }

        public WireCode Code { get; }
    }
}
