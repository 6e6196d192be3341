using System;
using System.Collections.Generic;

namespace ZmqAgents.Wire
{
    /// <summary>One multipart message (SPEC.md section 3). <c>First</c> is 0 if it carries control frames.</summary>
    internal sealed class Envelope
    {
        public const int Layout = 1;
        public const int MaxFrames = 1024;
        public const int MaxHeaderBytes = 1 << 20;
        public const long DefaultLargestPayload = 128L << 20;

        private const int Fields = 8;

        public NodeId Source;
        public NodeId Destination;
        public long Session;
        public long First;
        public long AckSession;
        public long Ack;
        public List<Frame> Frames = new List<Frame>();

        /// <summary>The parts: the header, then large payloads. The header may be too large for a peer.</summary>
        public List<ArraySegment<byte>> Encode()
        {
            var parts = new List<ArraySegment<byte>> { default(ArraySegment<byte>) };
            var to = new MsgpackWriter();
            to.Array(Fields);
            to.Uint(Layout);
            to.Node(Source);
            to.Node(Destination);
            to.Uint(Session);
            to.Uint(First);
            to.Uint(AckSession);
            to.Uint(Ack);
            to.Array(Frames.Count);
            var fields = new FieldWriter(to, parts);
            foreach (var frame in Frames)
            {
                fields.Write(frame);
            }
            parts[0] = new ArraySegment<byte>(to.ToArray());
            return parts;
        }

        /// <summary>
        /// Adds an element of zeros to a short header, so that encryption hides the length of a streamed token (SPEC.md
        /// section 11). Receivers skip it.
        /// </summary>
        public static ArraySegment<byte> Pad(ArraySegment<byte> header)
        {
            const int LeastBytes = 512, StepBytes = 256, MostBytes = 8192;
            const byte FixArray = 0x90, Bin16 = 0xc5, Bin16HeadBytes = 3;
            int used = header.Count + Bin16HeadBytes;
            if (used > MostBytes)
            {
                return header;
            }
            var padded = new byte[Math.Max(LeastBytes, (used + StepBytes - 1) / StepBytes * StepBytes)];
            Buffer.BlockCopy(header.Array, header.Offset, padded, 0, header.Count);
            int zeros = padded.Length - used;
            padded[0] = FixArray | (Fields + 1);
            padded[header.Count] = Bin16;
            padded[header.Count + 1] = (byte)(zeros >> 8);
            padded[header.Count + 2] = (byte)zeros;
            return new ArraySegment<byte>(padded);
        }

        /// <summary>Throws <see cref="ProtocolException"/> for invalid input.</summary>
        public static Envelope Decode(IList<ArraySegment<byte>> parts, long largestPayload = DefaultLargestPayload)
        {
            if (parts.Count > 0 && parts[0].Count > MaxHeaderBytes)
            {
                throw new ProtocolException(WireCode.TooLarge, "a header of " + parts[0].Count + " bytes");
            }
            var from = new MsgpackReader(parts.Count > 0 ? parts[0] : new ArraySegment<byte>(new byte[0]));
            int count = from.Array(MsgpackReader.Any);
            Wire.Fields.Check(count > 0, "a header without a layout");
            long layout = from.Integer();
            if (layout != Layout)
            {
                throw new ProtocolException(WireCode.UnknownKind, "layout " + layout);
            }
            Wire.Fields.Check(count >= Fields, "a header lacks fields");
            var envelope = new Envelope
            {
                Source = from.Node(),
                Destination = from.AnyId(),
                Session = from.Uint(),
                First = from.Uint(),
                AckSession = from.Uint(),
                Ack = from.Uint(),
            };
            var fields = new FieldReader(from, parts, largestPayload);
            for (int frames = from.Array(MaxFrames); frames > 0; frames--)
            {
                envelope.Frames.Add(fields.Read());
            }
            for (; count > Fields; count--)
            {
                from.Skip();
            }
            from.End();
            envelope.CheckFrames();
            if (fields.UnusedParts > 0)
            {
                throw new ProtocolException(WireCode.MissingPayload, "payload parts that no frame asks for");
            }
            return envelope;
        }

        private void CheckFrames()
        {
            Wire.Fields.Check(Frames.Count > 0, "an envelope has at least one frame");
            Wire.Fields.Check(First == 0 || Session > 0, "data frames need a session");
            Wire.Fields.Check(Destination.IsNode || Destination.IsAnyone, "the destination is no node id");
            foreach (var frame in Frames)
            {
                Wire.Fields.Check(frame.IsData == First > 0, frame.GetType().Name
                    + " in an envelope of the other class");
                bool toAnyone = frame is Ping || frame is Attach || frame is Listen || frame is Bye;
                Wire.Fields.Check(Destination.IsNode || toAnyone, frame.GetType().Name + " has to name its reader");
            }
        }
    }
}
