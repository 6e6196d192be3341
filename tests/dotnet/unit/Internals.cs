using System;
using System.Reflection;
using System.Threading.Tasks;
using ZmqAgents.Nodes;

namespace ZmqAgents.Tests
{
    /// <summary>Observes and pauses the node inside a runtime.</summary>
    internal static class Internals
    {
        public static readonly TimeSpan Deadline = TimeSpan.FromSeconds(30);

        public static T Private<T>(object owner, string name) =>
            (T)owner.GetType().GetField(name, BindingFlags.Instance | BindingFlags.NonPublic).GetValue(owner);

        public static Node NodeOf(DistributedRuntime runtime) => Private<Node>(runtime, "_node");

        public static TaskCompletionSource<bool> Signal() =>
            new TaskCompletionSource<bool>(TaskCreationOptions.RunContinuationsAsynchronously);

        /// <summary>Lets a task run whose outcome doesn't matter.</summary>
        public static void Forget(Task task) => task.ContinueWith(ended => ended.Exception);

        /// <summary>Awaits the task, and fails if that takes longer than <see cref="Deadline"/>.</summary>
        public static async Task Within(Task task)
        {
            if (await Task.WhenAny(task, Task.Delay(Deadline)) != task)
            {
                throw new FailedException("it did not happen in time");
            }
            await task;
        }

        /// <summary>Blocks the node's thread until <paramref name="thawed"/> completes.</summary>
        public static Task Freeze(DistributedRuntime runtime, Task thawed)
        {
            var frozen = Signal();
            NodeOf(runtime).Post(() =>
            {
                frozen.SetResult(true);
                thawed.Wait(Deadline);
            });
            return frozen.Task;
        }

        /// <summary>Waits until a condition holds on the node's thread, or until the node stops.</summary>
        public static async Task Until(DistributedRuntime runtime, Func<Node, bool> condition)
        {
            var node = NodeOf(runtime);
            for (var end = DateTime.UtcNow + Deadline; DateTime.UtcNow < end;)
            {
                await Task.Delay(5);
                var holds = Signal();
                node.Post(() => holds.SetResult(condition(node)), () => holds.SetResult(true));
                if (await holds.Task)
                {
                    return;
                }
            }
            throw new FailedException("the condition never held");
        }
    }
}
