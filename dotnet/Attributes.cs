using System;

namespace ZmqAgents
{
    /// <summary>
    /// Marks a method that handles calls: <c>Task&lt;Response&gt; Name(Request message, MessageContext context)</c>.
    /// The context and the response are optional.
    /// </summary>
    [AttributeUsage(AttributeTargets.Method)]
    public sealed class RpcMethodAttribute : Attribute
    {
    }

    /// <summary>Marks a method that handles events: <c>Task Name(News message, MessageContext context)</c>.</summary>
    [AttributeUsage(AttributeTargets.Method)]
    public sealed class EventMethodAttribute : Attribute
    {
    }

    /// <summary>Subscribes the agents of this class to a topic type.</summary>
    [AttributeUsage(AttributeTargets.Class, AllowMultiple = true)]
    public sealed class TypeSubscriptionAttribute : Attribute
    {
        /// <summary>Subscribes to the topic type.</summary>
        public TypeSubscriptionAttribute(string topic)
        {
            Topic = topic;
        }

        /// <summary>The topic type.</summary>
        public string Topic { get; }
    }
}
