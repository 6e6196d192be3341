using System.Text.Json.Nodes;
using ZmqAgents;

/// <summary>Reads one stream, as far as it is told.</summary>
sealed class Streams(DistributedRuntime runtime)
{
    private AgentStream<string, Number> _stream = null!;
    private IAsyncEnumerator<string> _parts = null!;
    private CancellationTokenSource _stop = null!;

    public async Task<object?> Run(JsonNode command)
    {
        switch ((string)command["do"]!)
        {
            case "open":
                _stop = new();
                var message = new Text((string)command["content"]! + new string(' ', (int?)command["padding"] ?? 0));
                TimeSpan? timeout = command["timeout_s"] is { } limit ? TimeSpan.FromSeconds((double)limit) : null;
                _stream = runtime.Stream<string, Number>(message, new((string)command["type"]!, "a"), timeout);
                _parts = _stream.GetAsyncEnumerator(_stop.Token);
                return null;
            case "read":
                List<string> read = [];
                while (read.Count < (int)command["count"]! && await _parts.MoveNextAsync())
                {
                    read.Add(_parts.Current.Length > 100 ? $"{_parts.Current.Length} letters" : _parts.Current);
                }
                return read;
            case "answer":
                return _stream.Answer.Value;
            case "cancel":
                await _stop.CancelAsync();
                return null;
            case "leave":
                await _parts.DisposeAsync();
                return null;
            default:
                throw new ArgumentException($"{command}");
        }
    }
}
