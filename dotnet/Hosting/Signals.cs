using System;
using System.Reflection;
using System.Runtime.InteropServices;
using System.Threading;
using System.Threading.Tasks;

namespace ZmqAgents.Hosting
{
    /// <summary>
    /// Intercepts Ctrl-C and SIGTERM until it is disposed. netstandard2.0 has no API for signals, so this uses a class
    /// of .NET, or a native library of Mono.
    /// </summary>
    internal sealed class Signals : IDisposable
    {
        private readonly TaskCompletionSource<bool> _arrived =
            new TaskCompletionSource<bool>(TaskCreationOptions.RunContinuationsAsynchronously);

        private readonly Action _release;

        public Signals()
        {
            const string place = "System.Runtime.InteropServices";
            MethodInfo create = Type.GetType($"{place}.PosixSignalRegistration, {place}")?.GetMethod("Create");
            _release = create == null ? TakeOnMono() : Take(create, "SIGINT") + Take(create, "SIGTERM");
        }

        /// <summary>Completes on the first signal.</summary>
        public Task Arrived => _arrived.Task;

        public void Dispose() => _release();

        private Action Take(MethodInfo create, string name)
        {
            object signal = Enum.Parse(create.GetParameters()[0].ParameterType, name);
            Action<object> handle = context =>
            {
                context.GetType().GetProperty("Cancel").SetValue(context, true); // or the process would exit at once
                _arrived.TrySetResult(true);
            };
            return ((IDisposable)create.Invoke(null, new[] { signal, handle })).Dispose;
        }

        private Action TakeOnMono()
        {
            var signals = new[] { Install(2), Install(15) };
            var waiting = new Thread(() =>
            {
                WaitAny(signals, signals.Length, -1, () => 0);
                _arrived.TrySetResult(true);
            });
            waiting.IsBackground = true;
            waiting.Start();
            return () => Array.ForEach(signals, signal => Uninstall(signal));
        }

        [UnmanagedFunctionPointer(CallingConvention.Cdecl)]
        private delegate int IsShuttingDown();

        [DllImport("MonoPosixHelper", EntryPoint = "Mono_Unix_UnixSignal_install")]
        private static extern IntPtr Install(int signal);

        [DllImport("MonoPosixHelper", EntryPoint = "Mono_Unix_UnixSignal_uninstall")]
        private static extern int Uninstall(IntPtr signal);

        [DllImport("MonoPosixHelper", EntryPoint = "Mono_Unix_UnixSignal_WaitAny")]
        private static extern int WaitAny(IntPtr[] signals, int count, int timeoutMs, IsShuttingDown isShuttingDown);
    }
}
