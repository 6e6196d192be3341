using System.Runtime.InteropServices;

namespace ZmqAgents.Platform
{
    /// <summary>The operating system.</summary>
    internal static class Os
    {
        public static readonly bool IsWindows = RuntimeInformation.IsOSPlatform(OSPlatform.Windows);
        public static readonly bool IsMac = RuntimeInformation.IsOSPlatform(OSPlatform.OSX);
    }
}
