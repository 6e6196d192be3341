using System;
using System.Collections.Generic;
using System.IO;
using System.Linq;
using System.Security.Cryptography;
using System.Text;
using ZmqAgents.Platform;

namespace ZmqAgents.Nodes
{
    /// <summary>The folder within which mDNS finds an unnamed cluster without a key (SPEC.md section 6.6).</summary>
    /// <remarks>
    /// A folder has an id for each path that leads to it. So the processes before and after a deploy share the id of
    /// the link, such as <c>current</c>, that the deploy turns to another release.
    /// </remarks>
    internal sealed class Folder
    {
        private const int IdBytes = 8;

        private readonly string _real;

        /// <summary><paramref name="spelled"/> is the path as the user has written it, if that is known.</summary>
        public Folder(string path, string spelled)
        {
            if (path == null)
            {
                Ids = new[] { IdOf(Guid.NewGuid().ToString()) };
                return;
            }
            _real = Files.Resolve(path) ?? path; // the user may lack the right to search a folder above it
            var paths = new List<string> { _real };
            // A program that changes its folder leaves PWD as it was.
            if (!string.IsNullOrEmpty(spelled) && Path.IsPathRooted(spelled) && Files.Resolve(spelled) == _real)
            {
                bool isRoot = spelled == Path.GetPathRoot(spelled);
                paths.Add(isRoot ? spelled : spelled.TrimEnd(Path.DirectorySeparatorChar));
            }
            paths.AddRange(PathsThroughCurrent().Take(1));
            Ids = paths.Distinct().Select(IdOf).ToArray();
        }

        public string[] Ids { get; }

        /// <summary>What a call that finds no host tells its caller.</summary>
        public string Advice =>
            $"This cluster is unnamed, so it finds only processes that were started in {_real ?? "its folder"}. "
            + "To join those of other folders, set the same ZMQAGENTS_CLUSTER=NAME in all of them. "
            + "If Python processes have data in their default store, first stop them and rename default.db to NAME.db";

        /// <summary>The working directory.</summary>
        public static Folder OfProcess()
        {
            string path;
            try
            {
                path = Directory.GetCurrentDirectory();
            }
            catch (Exception error) when (error is IOException || error is UnauthorizedAccessException)
            {
                path = null; // it has been deleted
            }
            return new Folder(path, Os.IsWindows ? path : Environment.GetEnvironmentVariable("PWD"));
        }

        public static string IdOf(string path)
        {
            using (var hash = SHA256.Create())
            {
                byte[] digest = hash.ComputeHash(Encoding.UTF8.GetBytes(path));
                return string.Concat(digest.Take(IdBytes).Select(one => one.ToString("x2")));
            }
        }

        /// <summary>Whether a node that advertises these ids belongs here. One without any is found anywhere.</summary>
        public bool Admits(string[] ids) => ids.Length == 0 || ids.Intersect(Ids).Any();

        private static bool IsWithin(string path, string folder) => path == folder || path.StartsWith(
            folder.TrimEnd(Path.DirectorySeparatorChar) + Path.DirectorySeparatorChar, StringComparison.Ordinal);

        /// <summary>Nearest first. systemd's WorkingDirectory sets no PWD, so nothing else reveals the link.</summary>
        private IEnumerable<string> PathsThroughCurrent()
        {
            for (string above = Path.GetDirectoryName(_real); above != null; above = Path.GetDirectoryName(above))
            {
                string link = Path.Combine(above, "current");
                string target = Files.Resolve(link);
                bool isLinkDown = target != null && target != link && target != above && IsWithin(target, above);
                if (isLinkDown && IsWithin(_real, target))
                {
                    yield return link + _real.Substring(target.Length);
                }
            }
        }
    }
}
