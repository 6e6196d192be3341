using System.Globalization;
using System.Linq;

namespace ZmqAgents.Messages
{
    /// <summary>Keeps the digits of decimals, which JSON doesn't tell from doubles.</summary>
    internal static class Decimals
    {
        /// <summary>
        /// Ends a number in a plain agent's state that only a decimal can hold. No double is written with it.
        /// </summary>
        public const string Mark = "E0";

        public const string TooLong = "a decimal can't hold all digits of this number: round it to 28 places";

        private const int DigitsOfDouble = 17;

        private static readonly CultureInfo Culture = CultureInfo.InvariantCulture;

        public static decimal Parse(string number) => decimal.Parse(number, NumberStyles.Float, Culture);

        /// <summary>Whether an integer or a decimal changes if it is read as a long or a double.</summary>
        public static bool NeedsMark(string number)
        {
            long whole;
            if (long.TryParse(number, NumberStyles.AllowLeadingSign, Culture, out whole))
            {
                return false;
            }
            // Converting a double to a decimal keeps 15 digits. Unlike that, parsing doesn't overflow at the limits.
            return Parse(JsonReader.ToDouble(number).ToString("G15", Culture)) != Parse(number);
        }

        /// <summary>Whether parsing has lost digits. Those of a number that may be a double don't count.</summary>
        public static bool IsRounded(string number, bool isText, decimal parsed)
        {
            string digits = Significant(number);
            return (isText || digits.Length > DigitsOfDouble) && digits != Significant(parsed.ToString(Culture));
        }

        private static string Significant(string number) =>
            new string(number.Split('e', 'E')[0].Where(char.IsDigit).ToArray()).Trim('0');
    }
}
