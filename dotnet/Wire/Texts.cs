using System.Collections.Generic;
using System.Text;

namespace ZmqAgents.Wire
{
    /// <summary>The protocol's rules for strings.</summary>
    internal static class Texts
    {
        public const int MaxAgentIdLength = 1024;

        /// <summary>A UTF-8 encoding that rejects invalid input.</summary>
        public static readonly UTF8Encoding Utf8 = new UTF8Encoding(false, true);

        /// <summary>The number of code points; .NET counts a surrogate pair as two.</summary>
        public static int Length(string text)
        {
            int length = text.Length;
            foreach (char one in text)
            {
                if (char.IsLowSurrogate(one))
                {
                    length--;
                }
            }
            return length;
        }

        /// <summary>Whether it is <c>type/key</c>.</summary>
        public static bool IsAgentId(string text) =>
            text.IndexOf('/') > 0 && (text.Length <= MaxAgentIdLength || Length(text) <= MaxAgentIdLength);

        /// <summary>Whether it is valid as the type in an agent id.</summary>
        public static bool IsAgentType(string text) =>
            text.Length > 0 && text.IndexOf('/') < 0
                && (text.Length < MaxAgentIdLength || Length(text) < MaxAgentIdLength);

        /// <summary>The type in <c>type/key</c>.</summary>
        public static string TypeOf(string agent) => agent.Substring(0, agent.IndexOf('/'));

        /// <summary>The texts in the order of their UTF-8 bytes.</summary>
        public static List<string> Sorted(IEnumerable<string> texts)
        {
            var sorted = new List<string>(texts);
            sorted.Sort(CompareCodePoints);
            return sorted;
        }

        /// <summary>Whether a label has characters that could forge log lines or control a terminal.</summary>
        public static bool HasControl(string text)
        {
            foreach (char one in text)
            {
                if (one < ' ' || (one >= '\x7f' && one <= '\x9f') || (one >= '\u2028' && one <= '\u202e')
                    || (one >= '\u2066' && one <= '\u2069'))
                {
                    return true;
                }
            }
            return false;
        }

        /// <summary>Makes a peer's text safe for a log.</summary>
        public static string Printable(string text)
        {
            var result = new StringBuilder();
            foreach (char one in text.Length > 1000 ? text.Substring(0, 1000) : text)
            {
                result.Append(HasControl(one.ToString()) ? '?' : one);
            }
            return result.ToString();
        }

        private static int CompareCodePoints(string one, string other)
        {
            for (int i = 0; i < one.Length && i < other.Length; i++)
            {
                if (one[i] != other[i])
                {
                    return Rank(one[i]) - Rank(other[i]);
                }
            }
            return one.Length - other.Length;
        }

        /// <summary>Puts surrogates after U+FFFF, where their code points are.</summary>
        private static int Rank(char unit) => char.IsSurrogate(unit) ? unit + 0x10000 : unit;
    }
}
