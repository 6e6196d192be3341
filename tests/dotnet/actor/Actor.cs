using System;
using System.Collections.Generic;
using System.Linq;
using System.Threading.Tasks;
using ZmqAgents.Messages;

namespace ZmqAgents.Tests
{
    public class Text
    {
        public string Content { get; set; }
    }

    public class Number
    {
        public int Value { get; set; }
    }

    /// <summary>Of a type that no Python process knows.</summary>
    public class Riddle
    {
        public string Content { get; set; }
    }

    [TypeSubscription("news")]
    public class Sharp : RoutedAgent
    {
        private int _total;

        [RpcMethod]
        public async Task<Text> OnText(Text message, MessageContext context)
        {
            if (message.Content == "fail")
            {
                throw new InvalidOperationException("it was asked to fail");
            }
            if (message.Content == "argue")
            {
                throw new ArgumentException("it is wrong");
            }
            if (message.Content == "wait")
            {
                Actor.Say("waits", Id.ToString());
                try
                {
                    await Task.Delay(-1, context.CancellationToken);
                }
                finally
                {
                    Actor.Say("cancelled", Id.ToString());
                }
            }
            if (message.Content.StartsWith("run "))
            {
                Actor.Say("ran", message.Content);
            }
            if (message.Content == "pause")
            {
                Actor.Say("pauses", Id.ToString());
                await Task.Delay(500);
            }
            if (message.Content == "who")
            {
                return new Text { Content = $"{AgentUser.Current} in {string.Join(",", AgentUser.Current.Groups)}" };
            }
            if (message.Content.StartsWith("tell "))
            {
                await PublishMessageAsync(message, new TopicId(message.Content.Substring(5)));
            }
            if (message.Content.StartsWith("fan ")) // calls another agent five times at once
            {
                var other = new AgentId(message.Content.Substring(4));
                var one = new Number { Value = 1 };
                await Task.WhenAll(Enumerable.Range(0, 5).Select(_ => SendMessageAsync<Number>(one, other)));
            }
            if (message.Content.StartsWith("ask ")) // calls another agent, which may call this one
            {
                var words = message.Content.Split(new[] { ' ' }, 3);
                return await SendMessageAsync<Text>(new Text { Content = words[2] }, new AgentId(words[1]));
            }
            return message;
        }

        [RpcMethod]
        public Task<Number> OnNumber(Number message)
        {
            _total += message.Value;
            return Task.FromResult(new Number { Value = _total });
        }

        [EventMethod]
        public Task OnNews(Number message, MessageContext context)
        {
            Actor.Say("event", new Dictionary<string, object>
            {
                ["agent"] = Id.ToString(), ["number"] = message.Value, ["source"] = context.Topic.Source,
            });
            return Task.FromResult(true);
        }

        public override Task<IDictionary<string, object>> SaveStateAsync() =>
            Task.FromResult<IDictionary<string, object>>(new Dictionary<string, object> { ["total"] = _total });

        public override Task LoadStateAsync(IDictionary<string, object> state)
        {
            _total = Convert.ToInt32(state["total"]);
            Actor.Say("loaded", Id.ToString());
            return Task.FromResult(true);
        }
    }

    /// <summary>
    /// A process that tests start. Its argument is an object of settings. It reads commands from standard input, and
    /// reports in JSON lines.
    /// </summary>
    internal static class Actor
    {
        public static void Say(string what, object value)
        {
            var to = new JsonWriter();
            Shape.Of(typeof(object)).Write(to, new Dictionary<string, object> { ["what"] = what, ["value"] = value });
            lock (typeof(Actor))
            {
                Console.Out.WriteLine(to.ToString());
                Console.Out.Flush();
            }
        }

        private static void Main(string[] arguments) => Run(Parse(arguments[0])).GetAwaiter().GetResult();

        private static async Task Run(Dictionary<string, object> settings)
        {
            DistributedRuntime runtime;
            try
            {
                runtime = await DistributedRuntime.CreateAsync(new RuntimeSettings
                {
                    Cluster = Get(settings, "cluster"),
                    InstanceId = Get(settings, "instance_id"),
                    Seeds = Get(settings, "seeds"),
                    BrokerUrl = Get(settings, "broker_url"),
                    ClusterKey = Get(settings, "cluster_key"),
                    OtherClusterKey = Get(settings, "other_cluster_key"),
                    Discovery = Get(settings, "discovery") ?? "none",
                    Listen = Get(settings, "listen") ?? "loopback",
                });
            }
            catch (ConfigException error)
            {
                Say("refused", error.Message);
                return;
            }
            string type = Get(settings, "type");
            if (type == "tally")
            {
                await Tally.RegisterAsync(runtime, type, () => new Tally());
            }
            else if (type != null)
            {
                await Sharp.RegisterAsync(runtime, type, () => new Sharp(), Get(settings, "policy") ?? "by_key");
            }
            await runtime.StartAsync();
            Say("started", runtime.Endpoints.FirstOrDefault());
            for (string line = await Console.In.ReadLineAsync(); line != null; line = await Console.In.ReadLineAsync())
            {
                var command = Parse(line);
                if (Get(command, "do") == "stop")
                {
                    break;
                }
                Do(runtime, command);
            }
            await runtime.StopAsync();
            Say("stopped", null);
        }

        private static async void Do(DistributedRuntime runtime, Dictionary<string, object> command)
        {
            string name = Get(command, "do");
            object value;
            try
            {
                value = await Run(runtime, name, command);
            }
            catch (Exception error)
            {
                value = new Dictionary<string, object>
                {
                    ["error"] = error.GetType().Name,
                    ["text"] = error.Message,
                    ["trace"] = (error as RemoteException)?.RemoteStackTrace,
                };
            }
            Say(name, value);
        }

        /// <summary>Makes sequential calls until the time is up, and reports the outcome of each by its text.</summary>
        private static async Task<object> Load(DistributedRuntime runtime, Dictionary<string, object> command)
        {
            var outcomes = new Dictionary<string, object>();
            var end = DateTime.UtcNow.AddMilliseconds((long)command["for_ms"]);
            for (int number = 0; DateTime.UtcNow < end; number++)
            {
                string content = Get(command, "content") + number;
                try
                {
                    var message = new Text { Content = content };
                    await runtime.SendMessageAsync<Text>(message, new AgentId(Get(command, "agent")), TimeSpan.FromSeconds(20));
                    outcomes[content] = "answered";
                }
                catch (DeliveryException error)
                {
                    outcomes[content] = error.GetType().Name;
                }
                await Task.Delay(10);
            }
            return outcomes;
        }

        private static Task Publish(DistributedRuntime runtime, long number, string source) =>
            runtime.PublishMessageAsync(new Number { Value = (int)number }, new TopicId("news", source));

        private static async Task<object> Run(
            DistributedRuntime runtime, string name, Dictionary<string, object> command)
        {
            if (name == "load")
            {
                return await Load(runtime, command);
            }
            if (name == "keep_calling")
            {
                return await Tally.KeepCalling(runtime, (int)(long)command["keys"]);
            }
            if (name == "stop_calling")
            {
                Tally.StopCalling();
                return null;
            }
            if (name == "keep_publishing")
            {
                var end = DateTime.UtcNow.AddMilliseconds((long)command["for_ms"]);
                int count = 0;
                for (; DateTime.UtcNow < end; count++)
                {
                    await Publish(runtime, count, Get(command, "source"));
                    await Task.Delay(20);
                }
                return count;
            }
            if (name == "publish")
            {
                for (long number = (long)command["first"]; number < (long)command["end"]; number++)
                {
                    await Publish(runtime, number, Get(command, "source"));
                }
                return null;
            }
            var agent = Get(command, "agent").Split(new[] { '/' }, 2);
            object given;
            var timeout = command.TryGetValue("timeout_ms", out given) ? TimeSpan.FromMilliseconds((long)given)
                : (TimeSpan?)null;
            var target = new AgentId(agent[0], agent[1]);
            if (command.ContainsKey("times")) // a large text, of which only the length is reported
            {
                var parts = Enumerable.Repeat(Get(command, "content"), (int)(long)command["times"]);
                var answer = await runtime.SendMessageAsync<Text>(new Text { Content = string.Concat(parts) }, target, timeout);
                return answer.Content.Length;
            }
            if (command.ContainsKey("user"))
            {
                AgentUser.Current = new AgentUser(Get(command, "user"), "staff");
            }
            object message = new Riddle { Content = "?" };
            if (name == "call")
            {
                message = new Text { Content = Get(command, "content") };
            }
            return await runtime.SendMessageAsync(message, target, timeout);
        }

        private static string Get(Dictionary<string, object> values, string name)
        {
            object value;
            return values.TryGetValue(name, out value) ? (string)value : null;
        }

        private static Dictionary<string, object> Parse(string text) =>
            (Dictionary<string, object>)new JsonReader(text).Value();
    }
}
