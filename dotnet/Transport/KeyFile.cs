using System;
using System.Collections.Generic;
using System.IO;
using System.Linq;
using System.Text;
using System.Text.RegularExpressions;
using ZmqAgents.Wire;

namespace ZmqAgents.Transport
{
    /// <summary>Reads a key file as Python does: a line is blank, a comment, or exactly one key.</summary>
    internal static class KeyFile
    {
        public const string Variable = "ZMQAGENTS_CLUSTER_KEY_FILE";
        public const int MaxBytes = 4096;

        private const string Blank = @"[\s\uFEFF]"; // in a key rotation, each concatenated file may bring its mark

        /// <summary>Has one character for each byte, so that a line can be numbered before it is decoded.</summary>
        private static readonly Encoding Bytes = Encoding.GetEncoding("iso-8859-1");

        /// <summary>Returns one or two keys. Throws <see cref="ConfigException"/>, which never shows a line.</summary>
        public static ClusterKey[] Read(string file, string cluster)
        {
            var keys = new List<ClusterKey>();
            string[] lines = Regex.Split(ReadBytes(file), "\r\n|\r|\n");
            for (int i = 0; i < lines.Length; i++)
            {
                string place = $"{Variable}='{file}', line {i + 1}";
                string line = Regex.Replace(Decode(lines[i], place), $@"\A{Blank}+|{Blank}+\z", "");
                if (line.Length == 0 || line[0] == '#')
                {
                    continue;
                }
                CheckForm(line, place);
                if (keys.Count == 2)
                {
                    throw new ConfigException(
                        $"{place} has a third key: the file takes one, or two during a key rotation");
                }
                keys.Add(ClusterKey.Parse(line, cluster, place));
            }
            if (keys.Count == 0)
            {
                throw new ConfigException($"{Variable}='{file}' has no key; a line that starts with # is a comment");
            }
            return keys.Where((key, i) => i == 0 || key.Text != keys[0].Text).ToArray();
        }

        /// <summary>The file's content, up to one byte more than <see cref="MaxBytes"/>.</summary>
        public static byte[] ReadStart(string path)
        {
            // On Windows, the process that has just moved the file there may still have it open.
            var share = FileShare.ReadWrite | FileShare.Delete;
            using (var reader = new BinaryReader(new FileStream(path, FileMode.Open, FileAccess.Read, share)))
            {
                return reader.ReadBytes(MaxBytes + 1);
            }
        }

        private static void CheckForm(string line, string place)
        {
            if (Regex.IsMatch(line, Blank))
            {
                throw new ConfigException(
                    $"{place} has several words: write one key on each line, and comments on lines of their own");
            }
            if (RuntimeSettings.StartsWithQuote(line))
            {
                throw new ConfigException($"{place} has a quoted key: remove the quotes");
            }
            if (ClusterKey.IsWhole(line.Substring(line.Length / 2))) // the first of two files had no final line break
            {
                throw new ConfigException($"{place} has two keys: put a line break between them");
            }
        }

        private static string ReadBytes(string file)
        {
            string path = file;
            if (file.StartsWith("~/", StringComparison.Ordinal))
            {
                path = Environment.GetFolderPath(Environment.SpecialFolder.UserProfile) + file.Substring(1);
            }
            byte[] content;
            try
            {
                content = ReadStart(path);
            }
            catch (Exception error) when (error is IOException || error is UnauthorizedAccessException)
            {
                if (ClusterKey.Pattern.IsMatch(file))
                {
                    throw new ConfigException($"{Variable} has a key instead of the path of a file");
                }
                throw new ConfigException($"{Variable}='{file}' can't be read: {error.Message}", error);
            }
            if (content.Length > MaxBytes)
            {
                throw new ConfigException($"{Variable}='{file}' has over {MaxBytes} bytes, so it is no key file");
            }
            return Bytes.GetString(content);
        }

        private static string Decode(string line, string place)
        {
            string problem = $"{place} is not UTF-8: convert the file, or make it with `zmqagents keygen --output`";
            if (line.IndexOf('\0') >= 0) // as in UTF-16, which Windows PowerShell's > writes
            {
                throw new ConfigException(problem);
            }
            try
            {
                return Texts.Utf8.GetString(Bytes.GetBytes(line));
            }
            catch (DecoderFallbackException) // whose text shows bytes of the line
            {
                throw new ConfigException(problem);
            }
        }
    }
}
