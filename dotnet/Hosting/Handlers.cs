using System;
using System.Collections.Concurrent;
using System.Collections.Generic;
using System.Linq;
using System.Reflection;
using System.Threading.Tasks;
using ZmqAgents.Messages;

namespace ZmqAgents.Hosting
{
    /// <summary>Calls a handler. The result is null if it returns nothing.</summary>
    internal delegate Task<object> Invoke(RoutedAgent agent, object message, MessageContext context);

    /// <summary>The message handlers of an agent class, by the wire name of their message class.</summary>
    internal sealed class Handlers
    {
        private static readonly ConcurrentDictionary<Type, Handlers> Known = new ConcurrentDictionary<Type, Handlers>();

        private readonly Dictionary<string, Handler> _calls = new Dictionary<string, Handler>();
        private readonly Dictionary<string, Handler> _events = new Dictionary<string, Handler>();

        private Handlers(Type agentClass)
        {
            const BindingFlags All = BindingFlags.Instance | BindingFlags.Public | BindingFlags.NonPublic;
            foreach (var method in agentClass.GetMethods(All))
            {
                if (method.IsDefined(typeof(RpcMethodAttribute), true))
                {
                    Add(_calls, method);
                }
                if (method.IsDefined(typeof(EventMethodAttribute), true))
                {
                    Add(_events, method);
                }
            }
        }

        /// <summary>Nested message types that cannot be deserialized. A message that omits them still works.</summary>
        public List<string> Warnings { get; } = new List<string>();

        /// <summary>Throws <see cref="ConfigException"/> if a handler is invalid.</summary>
        public static Handlers Of(Type agentClass) => Known.GetOrAdd(agentClass, type => new Handlers(type));

        /// <summary>The handler for calls of that message type; null if there is none.</summary>
        public Handler ForCall(string typeName) => Find(_calls, typeName);

        /// <summary>As <see cref="ForCall"/>, for events.</summary>
        public Handler ForEvent(string typeName) => Find(_events, typeName);

        /// <summary>Lists the message types of the call handlers, for error messages.</summary>
        public override string ToString() =>
            _calls.Count == 0 ? "none" : string.Join(", ", _calls.Keys.OrderBy(name => name));

        private static Handler Find(Dictionary<string, Handler> handlers, string typeName)
        {
            Handler handler;
            return handlers.TryGetValue(typeName, out handler) ? handler : null;
        }

        private void Add(Dictionary<string, Handler> handlers, MethodInfo method)
        {
            string place = method.DeclaringType.Name + "." + method.Name;
            var parameters = method.GetParameters();
            bool takesContext = parameters.Length == 2 && parameters[1].ParameterType == typeof(MessageContext);
            if ((parameters.Length != 1 && !takesContext) || !typeof(Task).IsAssignableFrom(method.ReturnType))
            {
                throw new ConfigException(place
                    + " can't handle messages: write async Task<Answer> Name(Question message, MessageContext context)");
            }
            var messageType = parameters[0].ParameterType;
            string name = MessageTypes.NameOf(messageType);
            if (handlers.ContainsKey(name))
            {
                throw new ConfigException(place + " handles messages of type " + name
                    + ", as another method of the class does");
            }
            string problem = Shape.ProblemOf(messageType);
            if (problem != null)
            {
                throw new ConfigException($"{place} can't receive its messages: {problem}");
            }
            Warnings.AddRange(
                Shape.ProblemsWithin(messageType).Select(one => $"{place} can't read a field of {name}: {one}"));
            bool hasResult = method.ReturnType.IsGenericType;
            var result = hasResult ? method.ReturnType.GetGenericArguments()[0] : typeof(object);
            var make = typeof(Handlers).GetMethod(nameof(Make), BindingFlags.Static | BindingFlags.NonPublic)
                .MakeGenericMethod(method.DeclaringType, messageType, result);
            var invoke = (Invoke)make.Invoke(null, new object[] { method, takesContext, hasResult });
            handlers.Add(name, new Handler(messageType, invoke));
        }

        private static Invoke Make<TAgent, TMessage, TResult>(MethodInfo method, bool takesContext, bool hasResult)
            where TAgent : RoutedAgent
        {
            if (!hasResult)
            {
                var act = takesContext ? Bind<Func<TAgent, TMessage, MessageContext, Task>>(method) : null;
                var actAlone = takesContext ? null : Bind<Func<TAgent, TMessage, Task>>(method);
                return async (agent, message, context) =>
                {
                    await (act != null ? act((TAgent)agent, (TMessage)message, context)
                        : actAlone((TAgent)agent, (TMessage)message));
                    return null;
                };
            }
            var answer = takesContext ? Bind<Func<TAgent, TMessage, MessageContext, Task<TResult>>>(method) : null;
            var answerAlone = takesContext ? null : Bind<Func<TAgent, TMessage, Task<TResult>>>(method);
            return async (agent, message, context) => await (
                answer != null ? answer((TAgent)agent, (TMessage)message, context)
                    : answerAlone((TAgent)agent, (TMessage)message));
        }

        private static T Bind<T>(MethodInfo method)
            where T : class => (T)(object)method.CreateDelegate(typeof(T));
    }

    /// <summary>One handler, and the class of its messages.</summary>
    internal sealed class Handler
    {
        public Handler(Type messageType, Invoke invoke)
        {
            MessageType = messageType;
            Invoke = invoke;
        }

        public Type MessageType { get; }

        public Invoke Invoke { get; }
    }
}
