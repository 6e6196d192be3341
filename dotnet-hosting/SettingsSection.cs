using Microsoft.Extensions.Configuration;

namespace ZmqAgents.Hosting;

/// <summary>Reads the settings from the configuration section <c>ZmqAgents</c>.</summary>
internal static class SettingsSection
{
    private const string Name = "ZmqAgents";

    private static readonly string[] Keys =
    [
        .. typeof(RuntimeSettings).GetProperties()
            .Where(one => one.PropertyType == typeof(string) || one.PropertyType.IsValueType)
            .Select(one => one.Name),
    ];

    /// <exception cref="ConfigException">A key is unknown, or its value has the wrong form.</exception>
    public static void Bind(RuntimeSettings settings, IConfiguration configuration)
    {
        var texts = configuration.GetSection(Name).GetChildren().ToDictionary(one => one.Path, TextOf);
        try
        {
            new ConfigurationBuilder().AddInMemoryCollection(texts).Build().Bind(Name, settings);
        }
        catch (InvalidOperationException error)
        {
            throw new ConfigException(error.Message, error);
        }
    }

    private static string? TextOf(IConfigurationSection setting)
    {
        if (!Keys.Contains(setting.Key, StringComparer.OrdinalIgnoreCase))
        {
            throw new ConfigException($"{setting.Path} is not a setting: write one of {string.Join(", ", Keys)}");
        }
        bool isTimeout = setting.Key.Equals(nameof(RuntimeSettings.CallTimeout), StringComparison.OrdinalIgnoreCase);
        if (isTimeout && int.TryParse(setting.Value, out _))
        {
            throw new ConfigException($"{setting.Path}='{setting.Value}' would mean days: write it like 00:00:30");
        }
        // The settings take a list as one text. A single value, as from a variable, overrides the array of a file.
        string?[] items = [.. setting.GetChildren().Select(item => item.Value)];
        return setting.Value is null && items.Length > 0 ? string.Join(',', items) : setting.Value;
    }
}
