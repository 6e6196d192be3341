using System.Collections.Concurrent;
using Microsoft.Extensions.DependencyInjection;
using Microsoft.Extensions.Logging;

namespace ZmqAgents.Hosting;

/// <summary>Creates the agents of <c>AddAgent</c>, and disposes of each once.</summary>
/// <remarks>
/// Each agent has a scope for its constructor's transient services, which the root would keep until the process ends.
/// </remarks>
internal sealed class AgentInstances(IServiceScopeFactory scopes, ILoggerFactory loggers)
{
    private readonly ILogger _logger = Log.Create(loggers);
    private readonly ConcurrentDictionary<RoutedAgent, Lazy<Task>> _disposals = new(ReferenceEqualityComparer.Instance);

    public Func<TAgent> FactoryOf<TAgent>()
        where TAgent : RoutedAgent
    {
        var create = ActivatorUtilities.CreateFactory<TAgent>([]);
        return () =>
        {
            var scope = scopes.CreateAsyncScope();
            try
            {
                var agent = create(scope.ServiceProvider, null);
                _disposals[agent] = new(() => Task.Run(() => DisposeAsync(agent, scope)));
                return agent;
            }
            catch
            {
                _ = scope.DisposeAsync().AsTask();
                throw;
            }
        };
    }

    /// <summary>Begins to dispose of an agent in the background, unless another factory has created it.</summary>
    public void Release(RoutedAgent agent) => _ = _disposals.GetValueOrDefault(agent)?.Value;

    /// <summary>Disposes of the remaining agents, and waits also for those that were released before.</summary>
    public async Task ReleaseAllAsync(TimeSpan timeout)
    {
        try
        {
            await Task.WhenAll(_disposals.Values.Select(one => one.Value)).WaitAsync(timeout).ConfigureAwait(false);
        }
        catch (TimeoutException)
        {
            _logger.DisposalAbandoned(_disposals.Count);
        }
    }

    private async Task DisposeAsync(RoutedAgent agent, AsyncServiceScope scope)
    {
        try
        {
            await using (scope.ConfigureAwait(false))
            {
                if (agent is IAsyncDisposable disposable)
                {
                    await disposable.DisposeAsync().ConfigureAwait(false);
                }
                else
                {
                    (agent as IDisposable)?.Dispose();
                }
            }
        }
        catch (Exception error)
        {
            _logger.DisposalFailed(error, agent.Id);
        }
        _disposals.TryRemove(agent, out _);
    }
}
