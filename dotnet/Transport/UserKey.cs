using System;
using System.IO;
using System.Text;
using ZmqAgents.Platform;

namespace ZmqAgents.Transport
{
    /// <summary>The user key, which takes the place of a cluster key that is not set (SPEC.md section 11).</summary>
    /// <remarks>
    /// Every user of a machine can connect to a loopback port. So the processes of one user, in any language, share a
    /// key in a file that nobody else can read. It is never replaced, since processes that still run have its key.
    /// </remarks>
    internal static class UserKey
    {
        private const string FolderAdvice = "Set XDG_STATE_HOME to a folder of this user's own, or give all processes "
            + "a cluster key (ZMQAGENTS_CLUSTER_KEY, from `zmqagents keygen`) and ZMQAGENTS_LISTEN=loopback";

        private const string DeleteAdvice = "Delete it, and restart this user's processes, which then create a new one";

        private static readonly Lazy<string> Temporary = new Lazy<string>(ClusterKey.Generate);

        /// <summary>Whether a runtime of this process has had to do without the file.</summary>
        public static bool HasTemporary => Temporary.IsValueCreated;

        /// <summary>Creates the file if there is none, and reads it. Throws <see cref="ConfigException"/>.</summary>
        public static string Read()
        {
            string folder = Path.GetFullPath(Path.Combine(StateHome(), "zmqagents"));
            string file = Path.Combine(folder, "local.key");
            try
            {
                Prepare(folder);
                if (!File.Exists(file))
                {
                    Files.CreatePrivate(file, Encoding.ASCII.GetBytes(ClusterKey.Generate() + "\n"));
                }
                RequirePrivate(file);
                return KeyIn(file);
            }
            catch (Exception error) when (error is IOException || error is UnauthorizedAccessException
                || error is EntryPointNotFoundException)
            {
                throw new ConfigException(
                    $"this user's key can't be kept in {file}: {error.Message.TrimEnd('.')}. {FolderAdvice}", error);
            }
        }

        /// <summary>
        /// For a runtime that looks for nobody: if the file can't be had, a key that only this process has. The file
        /// comes first, since a later process may have that runtime's endpoint as its seed.
        /// </summary>
        public static string ReadOrTemporary()
        {
            try
            {
                return Read();
            }
            catch (ConfigException)
            {
                return Temporary.Value;
            }
        }

        private static string StateHome()
        {
            string given = Environment.GetEnvironmentVariable("XDG_STATE_HOME");
            if (string.IsNullOrEmpty(given) && Os.IsWindows)
            {
                given = Environment.GetEnvironmentVariable("LOCALAPPDATA");
            }
            if (!string.IsNullOrEmpty(given))
            {
                return given;
            }
            string home = Environment.GetFolderPath(
                Environment.SpecialFolder.UserProfile, Environment.SpecialFolderOption.DoNotVerify);
            if (home.Length == 0)
            {
                throw new ConfigException($"this user has no home in which to keep its key. {FolderAdvice}");
            }
            return Path.Combine(home, ".local", "state");
        }

        /// <summary>Creates the folder, and closes it to other users. That protects the default stores too.</summary>
        private static void Prepare(string folder)
        {
            Directory.CreateDirectory(folder);
            if (Os.IsWindows)
            {
                return; // the folder inherits the access rights of the user's profile
            }
            var access = UnixFiles.AccessOf(folder);
            if (access == Access.Foreign)
            {
                throw new ConfigException(
                    $"{folder} is for this user's key, but belongs to another user. {FolderAdvice}");
            }
            if (access == Access.Open)
            {
                UnixFiles.CloseFolder(folder);
            }
        }

        private static void RequirePrivate(string file)
        {
            var access = Os.IsWindows ? Access.Private : UnixFiles.AccessOf(file);
            if (access == Access.Foreign)
            {
                throw new ConfigException($"this user's key, {file}, belongs to another user. {DeleteAdvice}");
            }
            if (access == Access.Open) // chmod would not take the key from those who have read it
            {
                throw new ConfigException($"this user's key, {file}, is open to other users. {DeleteAdvice}. If that "
                    + "has the same mode, set XDG_STATE_HOME to a folder on another file system");
            }
        }

        private static string KeyIn(string file)
        {
            byte[] content = KeyFile.ReadStart(file);
            string key = Encoding.UTF8.GetString(content).TrimStart('\uFEFF').Trim();
            if (content.Length > KeyFile.MaxBytes || !ClusterKey.IsWhole(key))
            {
                throw new ConfigException($"this user's key, {file}, is empty or damaged. {DeleteAdvice}");
            }
            return key;
        }
    }
}
