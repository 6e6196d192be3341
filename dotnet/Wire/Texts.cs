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
    }
}
