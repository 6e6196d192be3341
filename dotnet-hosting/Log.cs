using Microsoft.Extensions.Logging;

namespace ZmqAgents.Hosting;

/// <summary>The log messages of this package, all in the category <c>ZmqAgents</c>.</summary>
internal static partial class Log
{
    public static readonly Func<ILogger, string, string, IDisposable?> BeginMessage =
        LoggerMessage.DefineScope<string, string>("Agent:{Agent} MessageId:{MessageId}");

    public static ILogger Create(ILoggerFactory loggers) => loggers.CreateLogger("ZmqAgents");

    [LoggerMessage(1, LogLevel.Warning, "{Text}")]
    public static partial void RuntimeWarning(this ILogger logger, string text);

    [LoggerMessage(2, LogLevel.Error, "{Agent} failed to handle {MessageType}")]
    public static partial void HandlerFailed(this ILogger logger, Exception error, string agent, string messageType);

    [LoggerMessage(3, LogLevel.Error, "{Agent} could not be disposed")]
    public static partial void DisposalFailed(this ILogger logger, Exception error, AgentId agent);

    [LoggerMessage(4, LogLevel.Warning, "The shutdown timeout is over, and {Count} agents are still being disposed")]
    public static partial void DisposalAbandoned(this ILogger logger, int count);
}
