using System;
using System.IO;

namespace ZmqAgents.Platform
{
    /// <summary>What netstandard2.0 has no API for: private files, and links.</summary>
    internal static class Files
    {
        /// <summary>The absolute path without links; null if it doesn't exist or can't be reached.</summary>
        public static string Resolve(string path) =>
            Os.IsWindows ? WindowsFiles.Resolve(path) : UnixFiles.Resolve(path);

        /// <summary>
        /// Creates a file that only this user can read, unless it exists. Nobody sees it incomplete, and of several
        /// processes only the first succeeds. Throws <see cref="IOException"/> or
        /// <see cref="UnauthorizedAccessException"/>.
        /// </summary>
        public static void CreatePrivate(string file, byte[] content)
        {
            string draft = Os.IsWindows ? WindowsFiles.CreateDraft(file) : UnixFiles.CreateDraft(file);
            try
            {
                using (var stream = new FileStream(draft, FileMode.Open, FileAccess.Write))
                {
                    stream.Write(content, 0, content.Length);
                    stream.Flush(flushToDisk: true);
                }
                Publish(draft, file);
            }
            finally
            {
                File.Delete(draft);
            }
        }

        private static void Publish(string draft, string file)
        {
            try
            {
                if (Os.IsWindows)
                {
                    File.Move(draft, file);
                }
                else
                {
                    UnixFiles.Link(draft, file); // File.Move would replace a file that appears after its check
                }
            }
            catch (IOException) when (File.Exists(file))
            {
                // another process was first
            }
        }
    }
}
