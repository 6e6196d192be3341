using System.Reflection;
using System.Text.Json;
using System.Text.Json.Serialization;

namespace ZmqAgents.Serialization;

/// <summary>Writes an enum that goes by number as one in dictionary keys too, where the standard is its name.</summary>
internal sealed class EnumNumbers : JsonConverterFactory
{
    public override bool CanConvert(Type typeToConvert) => typeToConvert.IsEnum
        && typeToConvert.GetCustomAttribute<JsonConverterAttribute>()?.ConverterType
            == typeof(JsonNumberEnumConverter<>).MakeGenericType(typeToConvert);

    public override JsonConverter CreateConverter(Type typeToConvert, JsonSerializerOptions options) =>
        (JsonConverter)Activator.CreateInstance(typeof(Keyed<>).MakeGenericType(typeToConvert), options)!;

    private sealed class Keyed<T>(JsonSerializerOptions given) : JsonConverter<T>
        where T : struct, Enum
    {
        private readonly JsonConverter<T> _numbers =
            (JsonConverter<T>)new JsonNumberEnumConverter<T>().CreateConverter(typeof(T), given)!;

        public override T Read(ref Utf8JsonReader reader, Type typeToConvert, JsonSerializerOptions options) =>
            _numbers.Read(ref reader, typeToConvert, options);

        public override T ReadAsPropertyName(
            ref Utf8JsonReader reader, Type typeToConvert, JsonSerializerOptions options) =>
            _numbers.ReadAsPropertyName(ref reader, typeToConvert, options);

        public override void Write(Utf8JsonWriter writer, T value, JsonSerializerOptions options) =>
            _numbers.Write(writer, value, options);

        public override void WriteAsPropertyName(Utf8JsonWriter writer, T value, JsonSerializerOptions options) =>
            writer.WritePropertyName(value.ToString("D"));
    }
}
