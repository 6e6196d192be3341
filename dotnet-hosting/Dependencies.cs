using System.Reflection;
using Microsoft.Extensions.DependencyInjection;

namespace ZmqAgents.Hosting;

/// <summary>Checks at the start that an agent class can get its services, in every environment.</summary>
/// <remarks>
/// The container validates its own services only in Development, and knows nothing of agents. This follows the
/// registered constructors instead of calling them, since they may need a request, a user or a database.
/// </remarks>
internal sealed class Dependencies(IServiceCollection services, IServiceProvider provider)
{
    private const BindingFlags Any = BindingFlags.Instance | BindingFlags.Public | BindingFlags.NonPublic;

    /// <summary>The key of the service that a parameter asks for; null if it has none.</summary>
    public static object? KeyOf(ParameterInfo parameter) =>
        parameter.GetCustomAttribute<FromKeyedServicesAttribute>()?.Key;

    public static bool IsRegistered(ParameterInfo parameter, IServiceProvider provider) => KeyOf(parameter) is { } key
        ? provider.GetRequiredService<IServiceProviderIsKeyedService>().IsKeyedService(parameter.ParameterType, key)
        : provider.GetRequiredService<IServiceProviderIsService>().IsService(parameter.ParameterType);

    /// <exception cref="ConfigException">It names the chain of services that leads to the mistake.</exception>
    public void Check(Type agent)
    {
        if (ProblemOf(agent, outlivesScopes: true, []) is { } problem)
        {
            throw new ConfigException($"{agent.Name} {problem}");
        }
        var parameters = agent.GetMethods(Any)
            .Where(one => one.IsDefined(typeof(RpcMethodAttribute)) || one.IsDefined(typeof(EventMethodAttribute)))
            .SelectMany(handler => handler.GetParameters().Skip(1));
        // The registration of the handlers reports their other parameters.
        foreach (var parameter in parameters.Where(one => KeyOf(one) is not null || IsRegistered(one, provider)))
        {
            if (ProblemOf(parameter, outlivesScopes: false, []) is { } inHandler)
            {
                throw new ConfigException($"{agent.Name}.{parameter.Member.Name} {inHandler}");
            }
        }
    }

    /// <summary>Why no constructor of a class can be called; null if one can.</summary>
    private string? ProblemOf(Type implementation, bool outlivesScopes, Type[] chain)
    {
        if (chain.Contains(implementation))
        {
            return "depends on itself";
        }
        // Like the container, take the longest constructor whose services are all registered.
        var constructors = implementation.GetConstructors().Select(one => one.GetParameters())
            .OrderByDescending(parameters => parameters.All(one => IsExempt(one) || IsRegistered(one, provider)))
            .ThenByDescending(parameters => parameters.Length);
        return constructors.FirstOrDefault() is { } chosen
            ? chosen.Select(one => ProblemOf(one, outlivesScopes, [.. chain, implementation]))
                .FirstOrDefault(problem => problem is not null)
            : "has no public constructor";
    }

    private string? ProblemOf(ParameterInfo parameter, bool outlivesScopes, Type[] chain)
    {
        var type = parameter.ParameterType;
        string needs = $"needs {type.Name}{(KeyOf(parameter) is { } key ? $" with the key '{key}'" : "")}, which";
        if (!IsRegistered(parameter, provider))
        {
            return IsExempt(parameter) ? null : $"{needs} is not a registered service";
        }
        var service = Find(type, KeyOf(parameter));
        if (outlivesScopes && service?.Lifetime == ServiceLifetime.Scoped)
        {
            return $"{needs} is scoped. An agent outlives its messages, so take it as a parameter of a handler";
        }
        var implementation = service is { IsKeyedService: true }
            ? service.KeyedImplementationType : service?.ImplementationType;
        if (implementation is { IsGenericTypeDefinition: true })
        {
            implementation = implementation.MakeGenericType(type.GenericTypeArguments);
        }
        // Only transient services are made for the agent. What a singleton holds is the application's affair.
        outlivesScopes &= service?.Lifetime == ServiceLifetime.Transient;
        return implementation is not null && ProblemOf(implementation, outlivesScopes, chain) is { } problem
            ? $"{needs} {problem}" : null;
    }

    /// <summary>Whether a parameter needs no registration, or one that only the container can find.</summary>
    private static bool IsExempt(ParameterInfo parameter) =>
        parameter.HasDefaultValue || parameter.IsDefined(typeof(ServiceKeyAttribute))
        || parameter.GetCustomAttribute<FromKeyedServicesAttribute>()?.LookupMode == ServiceKeyLookupMode.InheritKey;

    private ServiceDescriptor? Find(Type type, object? key) =>
        services.LastOrDefault(one => one.ServiceType == type && Equals(one.ServiceKey, key))
        ?? (type.IsConstructedGenericType ? Find(type.GetGenericTypeDefinition(), key) : null);
}
