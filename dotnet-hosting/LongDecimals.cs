using System.Collections.Concurrent;
using System.Text;
using System.Text.Json;
using System.Text.Json.Serialization;
using System.Text.Json.Serialization.Metadata;
using Decimals = ZmqAgents.Messages.Decimals;

namespace ZmqAgents.Serialization;

/// <summary>Refuses a number that System.Text.Json would round to a <see cref="decimal"/>.</summary>
/// <remarks>
/// A converter among the application's options would disable [JsonNumberHandling]. So a message that may have such a
/// number is read once more, with other options.
/// </remarks>
internal sealed class LongDecimals(JsonSerializerOptions ofMessages)
{
    private const int SafeDigits = 28;

    private readonly ConcurrentDictionary<Type, bool> _hasDecimals = new();
    private readonly JsonSerializerOptions _options = new(ofMessages)
    {
        Converters = { new Exact() },
        TypeInfoResolver = ofMessages.TypeInfoResolver!.WithAddedModifier(AllowConverter),
    };

    /// <summary>Throws a <see cref="JsonException"/> that names the field.</summary>
    public void Check(ArraySegment<byte> data, Type type)
    {
        if (_hasDecimals.GetOrAdd(type, static (one, self) => self.HasDecimals(one, []), this) && MayBeLong(data))
        {
            JsonSerializer.Deserialize(data, type, _options);
        }
    }

    private bool HasDecimals(Type type, HashSet<Type> seen)
    {
        type = Nullable.GetUnderlyingType(type) ?? type;
        if (type == typeof(decimal) || !seen.Add(type))
        {
            return type == typeof(decimal);
        }
        var info = ofMessages.GetTypeInfo(type);
        return info.Properties.Where(one => one.CustomConverter is null && (one.Get ?? (object?)one.Set) is not null)
            .Select(one => one.PropertyType)
            .Concat(info.PolymorphismOptions?.DerivedTypes.Select(one => one.DerivedType) ?? [])
            .Append(info.ElementType)
            .Any(one => one is not null && HasDecimals(one, seen));
    }

    /// <summary>Whether the JSON has many digits in a row, or a negative exponent.</summary>
    private static bool MayBeLong(ReadOnlySpan<byte> json)
    {
        int digits = 0;
        for (int i = 0; i < json.Length; i++)
        {
            if (digits > SafeDigits || (digits > 0 && IsNegativeExponent(json[i..])))
            {
                return true;
            }
            digits = json[i] is (>= (byte)'0' and <= (byte)'9') or (byte)'.' ? digits + 1 : 0;
        }
        return digits > SafeDigits;
    }

    /// <summary>Whether it starts with an exponent that ends a value, unlike the "e-4" in many a Guid.</summary>
    private static bool IsNegativeExponent(ReadOnlySpan<byte> json) =>
        json is [(byte)'e' or (byte)'E', (byte)'-', .. var rest]
        && rest.TrimStart("0123456789"u8) is [] or [(byte)'"' or (byte)',' or (byte)']' or (byte)'}' or <= 32, ..];

    /// <summary>The serializer refuses the attribute on a number that has a converter.</summary>
    private static void AllowConverter(JsonTypeInfo info)
    {
        foreach (var property in info.Properties.Where(one => one.NumberHandling is not null))
        {
            if (Holds(property.PropertyType))
            {
                property.NumberHandling = null;
            }
        }

        static bool Holds(Type type) => type == typeof(decimal)
            || (type.IsArray ? Holds(type.GetElementType()!) : type.GetGenericArguments().Any(Holds));
    }

    private sealed class Exact : JsonConverter<decimal>
    {
        public override decimal Read(ref Utf8JsonReader reader, Type typeToConvert, JsonSerializerOptions options)
        {
            bool isText = reader.TokenType == JsonTokenType.String;
            string number = isText ? reader.GetString()! : Encoding.UTF8.GetString(reader.ValueSpan);
            decimal parsed = Decimals.Parse(number);
            // The serializer adds the field to the text of this exception.
            return Decimals.IsRounded(number, isText, parsed) ? throw new NotSupportedException(Decimals.TooLong + ".")
                : parsed;
        }

        public override void Write(Utf8JsonWriter writer, decimal value, JsonSerializerOptions options) =>
            writer.WriteNumberValue(value);
    }
}
