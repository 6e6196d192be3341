using System;
using System.Linq;

namespace ZmqAgents.Wire
{
    /// <summary>
    /// The ids of calls. A persisted agent stores a call's outcome only if the application has chosen its id, which it
    /// takes to be anything but a UUID of version 8.
    /// </summary>
    internal static class MessageIds
    {
        private const int Length = 36, Version = 14;

        /// <summary>A new id for a call that the application won't repeat.</summary>
        public static string Generate()
        {
            char[] id = Guid.NewGuid().ToString().ToCharArray();
            id[Version] = '8';
            return new string(id);
        }

        /// <summary>The application's id, marked if it looks generated, as one that a handler passes on may.</summary>
        public static string AsOwn(string id) => IsGenerated(id) ? id + "." : id;

        public static bool IsGenerated(string id) =>
            id.Length == Length && id[Version] == '8' && id.Count(one => one == '-') == 4;
    }
}
