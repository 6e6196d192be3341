using System;

namespace ZmqAgents
{
    /// <summary>
    /// Sets the wire name of a message class or property. By default, a class keeps its name, and <c>DataPoints</c> is
    /// <c>data_points</c>.
    /// </summary>
    [AttributeUsage(
        AttributeTargets.Class | AttributeTargets.Struct | AttributeTargets.Property | AttributeTargets.Field)]
    public sealed class WireNameAttribute : Attribute
    {
        /// <summary>Sets the wire name.</summary>
        public WireNameAttribute(string name)
        {
            Name = name;
        }

        /// <summary>The wire name.</summary>
        public string Name { get; }
    }
}
