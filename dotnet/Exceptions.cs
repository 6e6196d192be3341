using System;

namespace ZmqAgents
{
    /// <summary>A setting is invalid, or a dependency is missing. The message says how to fix it.</summary>
    public class ConfigException : Exception
    {
        /// <summary>Creates the exception.</summary>
        public ConfigException(string message, Exception cause = null)
            : base(message, cause)
        {
        }
    }

    /// <summary>A message could not be delivered, or its outcome is unknown.</summary>
    public class DeliveryException : Exception
    {
        /// <summary>Creates the exception.</summary>
        public DeliveryException(string message, Exception cause = null)
            : base(message, cause)
        {
        }
    }

    /// <summary>The message reached no agent: its handler has certainly not run.</summary>
    public class UndeliverableException : DeliveryException
    {
        /// <summary>Creates the exception.</summary>
        public UndeliverableException(string message)
            : base(message)
        {
        }
    }

    /// <summary>The target's process was lost: it is unknown whether the handler ran.</summary>
    public class PeerLostException : DeliveryException
    {
        /// <summary>Creates the exception.</summary>
        public PeerLostException(string message)
            : base(message)
        {
        }
    }

    /// <summary>The call's deadline passed. Its handler has been asked to stop.</summary>
    public class CallTimeoutException : DeliveryException
    {
        /// <summary>Creates the exception.</summary>
        public CallTimeoutException(string message)
            : base(message)
        {
        }
    }

    /// <summary>A message cannot be serialized or deserialized. The exception's message names the field.</summary>
    public class SerializationException : DeliveryException
    {
        /// <summary>Creates the exception.</summary>
        public SerializationException(string message, Exception cause = null)
            : base(message, cause)
        {
        }
    }

    /// <summary>The handler threw an exception in its process.</summary>
    public class RemoteException : DeliveryException
    {
        /// <summary>Creates the exception.</summary>
        public RemoteException(string typeName, string message, string remoteStackTrace)
            : base(message.Length > 0 ? typeName + ": " + message : typeName)
        {
            TypeName = typeName;
            RemoteMessage = message;
            RemoteStackTrace = remoteStackTrace;
        }

        /// <summary>The class of the exception, as that process names it, such as <c>builtins.ValueError</c>.</summary>
        public string TypeName { get; }

        /// <summary>The message of the remote exception.</summary>
        public string RemoteMessage { get; }

        /// <summary>The stack trace, as that process formats it; null if it sent none.</summary>
        public string RemoteStackTrace { get; }

        /// <inheritdoc/>
        public override string ToString() =>
            base.ToString() + (RemoteStackTrace == null ? "" : "\n--- in the other process ---\n" + RemoteStackTrace);
    }
}
