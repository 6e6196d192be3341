using System.Threading;

namespace ZmqAgents
{
    /// <summary>The context of the message being handled.</summary>
    public sealed class MessageContext
    {
        internal MessageContext(AgentId sender, TopicId topic, string messageId, CancellationToken cancellationToken)
        {
            Sender = sender;
            Topic = topic;
            MessageId = messageId;
            CancellationToken = cancellationToken;
        }

        /// <summary>The sending agent; null if the sender is not an agent.</summary>
        public AgentId Sender { get; }

        /// <summary>The topic of an event; null for a call.</summary>
        public TopicId Topic { get; }

        /// <summary>The message id, which is the same in every retry.</summary>
        public string MessageId { get; }

        /// <summary>Cancelled when the caller cancels or times out, or when this process stops.</summary>
        public CancellationToken CancellationToken { get; }
    }
}
