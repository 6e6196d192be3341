using System.Reflection;
using System.Text.Json;
using System.Text.Json.Serialization;

namespace ZmqAgents.Serialization;

/// <summary>Writes and reads enums by name, unless they have a converter that does something else.</summary>
/// <remarks>
/// Python's <c>auto()</c> counts from 1 and C# from 0, so a number in a message would silently be another member.
/// </remarks>
/// <param name="allowNumbers">True for states, which C# has written, and which may hold a value without a name.</param>
internal sealed class EnumNames(bool allowNumbers) : JsonConverterFactory
{
    /// <summary>Whether an enum or a member asks for the standard converter, which also takes numbers.</summary>
    public static bool IsAskedFor(MemberInfo member) =>
        member.GetCustomAttribute<JsonConverterAttribute>()?.ConverterType is { } converter
        && (converter.IsGenericType ? converter.GetGenericTypeDefinition() == typeof(JsonStringEnumConverter<>)
            : converter == typeof(JsonStringEnumConverter));

    public override bool CanConvert(Type typeToConvert) =>
        typeToConvert.IsEnum && (!typeToConvert.IsDefined(typeof(JsonConverterAttribute)) || IsAskedFor(typeToConvert));

    public override JsonConverter CreateConverter(Type typeToConvert, JsonSerializerOptions options)
    {
        var names = new JsonStringEnumConverter(null, allowNumbers).CreateConverter(typeToConvert, options);
        return (JsonConverter)Activator.CreateInstance(typeof(Explained<>).MakeGenericType(typeToConvert), names)!;
    }

    /// <summary>Says why the standard converter refuses a value, since its own errors don't name the enum.</summary>
    private sealed class Explained<T>(JsonConverter<T> names) : JsonConverter<T>
        where T : struct, Enum
    {
        // A set of no flags often has no name. It is 0 in every language.
        private static readonly bool HasNamelessZero =
            typeof(T).IsDefined(typeof(FlagsAttribute)) && !Enum.IsDefined(default(T));

        public override T Read(ref Utf8JsonReader reader, Type typeToConvert, JsonSerializerOptions options)
        {
            try
            {
                return HasNamelessZero && reader.TokenType == JsonTokenType.Number && reader.ValueSpan is [(byte)'0']
                    ? default : names.Read(ref reader, typeToConvert, options);
            }
            catch (JsonException)
            {
                throw Refusal(JsonElement.ParseValue(ref reader).GetRawText());
            }
        }

        public override T ReadAsPropertyName(
            ref Utf8JsonReader reader, Type typeToConvert, JsonSerializerOptions options)
        {
            try
            {
                return names.ReadAsPropertyName(ref reader, typeToConvert, options);
            }
            catch (JsonException)
            {
                throw Refusal($"\"{reader.GetString()}\"");
            }
        }

        public override void Write(Utf8JsonWriter writer, T value, JsonSerializerOptions options)
        {
            if (HasNamelessZero && value.Equals(default(T)))
            {
                writer.WriteNumberValue(0);
                return;
            }
            try
            {
                names.Write(writer, value, options);
            }
            catch (JsonException)
            {
                throw Refusal($"{value}");
            }
        }

        public override void WriteAsPropertyName(Utf8JsonWriter writer, T value, JsonSerializerOptions options) =>
            names.WriteAsPropertyName(writer, value, options);

        // The serializer adds the field's path to the text of this exception, but not to that of a JsonException.
        private static NotSupportedException Refusal(string value)
        {
            var members = typeof(T).GetFields(BindingFlags.Public | BindingFlags.Static)
                .Select(one => one.GetCustomAttribute<JsonStringEnumMemberNameAttribute>()?.Name ?? one.Name);
            return new($"the enum {typeof(T).Name} goes by name, and {value} is not one of "
                + $"{string.Join(", ", members)}. For numbers, give it "
                + $"[JsonConverter(typeof(JsonNumberEnumConverter<{typeof(T).Name}>))] and the same values on both "
                + "sides; for another spelling, give the member [JsonStringEnumMemberName].");
        }
    }
}
