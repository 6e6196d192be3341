using System;
using ZmqAgents.Wire;

namespace ZmqAgents
{
    /// <summary>Identifies an agent by its type and key. Each key of a type is a separate agent.</summary>
    public sealed class AgentId : IEquatable<AgentId>
    {
        /// <summary>Creates an id. Throws <see cref="ArgumentException"/> if the type or key is invalid.</summary>
        public AgentId(string type, string key = "default")
        {
            Type = type;
            Key = key;
            if (!Texts.IsAgentType(type) || !Texts.IsAgentId(ToString()))
            {
                throw new ArgumentException(
                    $"'{this}' is no agent id: the type has no slash and is not empty, and it has at most 1,024 characters");
            }
        }

        /// <summary>The registered agent type.</summary>
        public string Type { get; }

        /// <summary>Distinguishes the agent from others of its type. Null names the same agent as "".</summary>
        public string Key { get; }

        /// <summary>Whether both name the same agent, or are null.</summary>
        public static bool operator ==(AgentId left, AgentId right) => Equals(left, right);

        /// <summary>The opposite of <c>==</c>.</summary>
        public static bool operator !=(AgentId left, AgentId right) => !Equals(left, right);

        /// <inheritdoc/>
        public bool Equals(AgentId other) => other != null && Type == other.Type && (Key ?? "") == (other.Key ?? "");

        /// <inheritdoc/>
        public override bool Equals(object other) => Equals(other as AgentId);

        /// <inheritdoc/>
        public override int GetHashCode() => ToString().GetHashCode();

        /// <summary><c>type/key</c>.</summary>
        public override string ToString() => Type + "/" + Key;

        internal static AgentId Parse(string text)
        {
            int slash = text.IndexOf('/');
            return new AgentId(text.Substring(0, slash), text.Substring(slash + 1));
        }
    }

    /// <summary>
    /// Identifies a topic. Its events go to the agent of each subscribed type whose key is the topic's source.
    /// </summary>
    public sealed class TopicId : IEquatable<TopicId>
    {
        /// <summary>Creates a topic id.</summary>
        public TopicId(string type, string source = "default")
        {
            if (type.Length > Texts.MaxAgentIdLength || source.Length > Texts.MaxAgentIdLength)
            {
                throw new ArgumentException("the type and the source of a topic have at most 1,024 characters");
            }
            Type = type;
            Source = source;
        }

        /// <summary>The topic type, which subscriptions match.</summary>
        public string Type { get; }

        /// <summary>The key of the agents that receive its events.</summary>
        public string Source { get; }

        /// <summary>Whether both name the same topic, or are null.</summary>
        public static bool operator ==(TopicId left, TopicId right) => Equals(left, right);

        /// <summary>The opposite of <c>==</c>.</summary>
        public static bool operator !=(TopicId left, TopicId right) => !Equals(left, right);

        /// <inheritdoc/>
        public bool Equals(TopicId other) => other != null && Type == other.Type && Source == other.Source;

        /// <inheritdoc/>
        public override bool Equals(object other) => Equals(other as TopicId);

        /// <inheritdoc/>
        public override int GetHashCode() => ToString().GetHashCode();

        /// <summary><c>type/source</c>.</summary>
        public override string ToString() => Type + "/" + Source;
    }
}
