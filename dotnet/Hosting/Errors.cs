using System;
using System.Collections.Generic;
using ZmqAgents.Messages;
using ZmqAgents.Nodes;
using ZmqAgents.Wire;

namespace ZmqAgents.Hosting
{
    /// <summary>Converts between exceptions and ERROR frames (SPEC.md section 8.3).</summary>
    internal static class Errors
    {
        private const int MaxText = 4000, MaxTrace = 64000;

        /// <summary>The ERROR frame for a handler's exception.</summary>
        public static Error Encode(Exception error)
        {
            string trace = error.ToString();
            var detail = new Dictionary<string, object>
            {
                ["args"] = new object[] { Cut(error.Message, MaxText) },
                ["traceback"] = trace.Length > MaxTrace ? trace.Substring(trace.Length - MaxTrace) : trace,
            };
            return new Error
            {
                Code = (long)ErrorCode.Raised,
                Exception = NameOf(error),
                Text = Cut(error.Message, MaxText),
                Payload = MessageTypes.ToJson(detail, "the detail"),
            };
        }

        /// <summary>
        /// The exception for the ERROR with which <paramref name="peer"/> responded to a call to
        /// <paramref name="agent"/>.
        /// </summary>
        public static Exception Decode(Error error, string agent, string peer)
        {
            switch ((ErrorCode)error.Code)
            {
                case ErrorCode.Undeliverable:
                case ErrorCode.Moved:
                    return new UndeliverableException(
                        $"{agent} could not be reached: {peer} does not host it. {error.Text}".TrimEnd());
                case ErrorCode.Cancelled:
                    return Lost(agent, peer);
                case ErrorCode.Deadline:
                    return new CallTimeoutException(agent
                        + " was reached after the call's deadline; its handler was not started");
                case ErrorCode.Unreadable:
                case ErrorCode.Unserializable:
                    return new SerializationException($"{error.Text} (on {peer})");
                case ErrorCode.Dropped:
                    return new DeliveryException(
                        $"an intervention handler of {peer} dropped the message. {error.Text}".TrimEnd());
                default:
                    return new RemoteException(error.Exception, error.Text, TraceOf(error));
            }
        }

        /// <summary>The exception for a call that ended without a response.</summary>
        public static Exception Decode(CallEndedException ended, string agent, TimeSpan? timeout)
        {
            switch (ended.Fate)
            {
                case Fate.Undeliverable:
                    return new UndeliverableException($"{agent} could not be reached: {ended.Message}");
                case Fate.PeerLost:
                    return Lost(agent, ended.Message);
                case Fate.Deadline:
                    return new CallTimeoutException(
                        $"{agent} did not answer in time ({timeout?.TotalSeconds} s); its handler has been told to stop");
                default:
                    return new DeliveryException($"the call to {agent} ended: {ended.Message}");
            }
        }

        /// <summary>The language-neutral name of the exception, if it has one.</summary>
        private static string NameOf(Exception error) => error is ArgumentException ? "ValueError"
            : error is KeyNotFoundException ? "KeyError"
            : error is TimeoutException ? "TimeoutError"
            : error is UnauthorizedAccessException ? "PermissionError"
            : error is NotImplementedException || error is NotSupportedException ? "NotImplementedError"
            : error.GetType().FullName;

        private static PeerLostException Lost(string agent, string peer) => new PeerLostException(
            $"the process {peer} went away while it was handling a call to {agent}: whether the "
            + "handler ran is unknown. Send again if that does no harm.");

        private static string TraceOf(Error error)
        {
            try
            {
                object value = MessageTypes.Decode("the detail", MessageTypes.Json, error.Payload, typeof(object));
                var detail = value as IDictionary<string, object>;
                object trace;
                return detail != null && detail.TryGetValue("traceback", out trace) ? trace as string : null;
            }
            catch (SerializationException)
            {
                return null; // the detail is empty or malformed
            }
        }

        private static string Cut(string text, int most) => text.Length > most ? text.Substring(0, most) : text;
    }
}
