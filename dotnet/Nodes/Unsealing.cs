using System;
using System.Collections.Generic;
using ZmqAgents.Sealing;
using ZmqAgents.Transport;
using ZmqAgents.Wire;

namespace ZmqAgents.Nodes
{
    /// <summary>Sorts the input from sealed forwarders (SPEC.md section 12.7).</summary>
    /// <remarks>
    /// A quiet member sends no LISTEN, so a forwarder has no gossip for it. Gossip that arrives anyway has neither the
    /// mark nor the form of an envelope, and is refused whether it is sealed or not.
    /// </remarks>
    internal sealed class Unsealing
    {
        private const int MaxForwarderFrames = 4; // it needs two

        private readonly Node _node;
        private long _refused;

        public Unsealing(Node node)
        {
            _node = node;
        }

        /// <summary>Returns a member's envelope if its seal holds; null if nothing remains to be done.</summary>
        public List<ArraySegment<byte>> Take(Connection by, List<ArraySegment<byte>> parts)
        {
            try
            {
                if (SealedMessage.IsMarked(parts))
                {
                    return _node.Seals.Open(parts);
                }
                TakeUnsealed(by, parts);
            }
            catch (ProtocolException error) // it must not reset the link with the member that it names
            {
                _refused++;
                _node.Report(
                    $"seal {by.Endpoint} {error.Code}", // so that other refusals don't hide one that names a clock
                    $"a message through the forwarder {by.Endpoint} is refused ({_refused} so far): {error.Message}");
                if (error is StaleSealException)
                {
                    _node.WrongClocks.SealWasStale(((StaleSealException)error).Sender);
                }
            }
            return null;
        }

        /// <summary>Handles what is at most the forwarder's word about itself.</summary>
        private void TakeUnsealed(Connection by, List<ArraySegment<byte>> parts)
        {
            Envelope envelope;
            try
            {
                envelope = Envelope.Decode(parts, largestPayload: 0);
            }
            catch (ProtocolException) // its text may quote the forwarder
            {
                throw NotItsOwn();
            }
            if (envelope.Frames.Count > MaxForwarderFrames || !_node.Forwarders.Takes(by, envelope))
            {
                throw NotItsOwn();
            }
        }

        private static ProtocolException NotItsOwn() =>
            new ProtocolException(WireCode.BadField, "it has no seal, and is no valid message of the forwarder itself");
    }
}
