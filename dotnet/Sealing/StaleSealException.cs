using ZmqAgents.Wire;

namespace ZmqAgents.Sealing
{
    /// <summary>A genuine seal whose stamp is too far from this host's clock.</summary>
    internal sealed class StaleSealException : ProtocolException
    {
        public StaleSealException(NodeId sender, string text)
            : base(WireCode.IllegalNow, text)
        {
            Sender = sender;
        }

        public NodeId Sender { get; }
    }
}
