// A web service that hosts the agent "orders", and streams the answers of the Python agent "support" to a page.
using System.Diagnostics;
using ZmqAgents;

var builder = WebApplication.CreateBuilder(args);
builder.Services.AddScoped<ShopDb>();
builder.Services.AddZmqAgents().AddAgent<Orders>("orders");

var app = builder.Build();
app.UseFileServer();
app.MapHealthChecks("/health");
app.MapPost("/chats/{chat:guid}", (Guid chat, Question question, DistributedRuntime runtime) =>
{
    var user = AgentUser.Current = new AgentUser("ann"); // take it from your authentication
    var support = new AgentId("support", $"{user.Id}-{chat}");
    return TypedResults.ServerSentEvents(runtime.Stream<string, string>(question.Text, support));
});

// Prints the spans. With OpenTelemetry's packages, write AddSource("ZmqAgents") instead.
using var spans = new ActivityListener
{
    ShouldListenTo = source => source.Name is "ZmqAgents" or "Microsoft.AspNetCore",
    Sample = (ref _) => ActivitySamplingResult.AllDataAndRecorded,
    ActivityStopped = span => Console.WriteLine($"trace {span.TraceId}: {span.Kind} {span.DisplayName}"),
};
ActivitySource.AddActivityListener(spans);

app.Run();

record Question(string Text);
