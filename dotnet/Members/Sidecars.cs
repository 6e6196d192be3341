namespace ZmqAgents.Members
{
    /// <summary>The names by which sidecars and C# processes know each other (SPEC.md section 13.2).</summary>
    internal static class Sidecars
    {
        /// <summary>The end of the type under which a process runs the handlers of a durable agent.</summary>
        public const string Suffix = ".handlers";

        /// <summary>The policy of those types: every host has a share. It names the format of an invocation.</summary>
        public const string HandlersPolicy = "handlers-1";

        /// <summary>The agent type that submits jobs and sets reminders.</summary>
        public const string Service = "zmqagents.sidecar";

        /// <summary>Says that a type has no sidecar, and how to start one.</summary>
        public static string Missing(string type) =>
            (type == Service ? "no sidecar is running" : $"no sidecar serves '{type}'")
            + ": start one with `zmqagents run zmqagents.sidecar:setup`";
    }
}
