using System;
using System.Reflection;
using System.Threading.Tasks;

namespace ZmqAgents.Tests
{
    /// <summary>Thrown when an assertion fails.</summary>
    internal sealed class FailedException : Exception
    {
        public FailedException(string text)
            : base(text)
        {
        }
    }

    internal static class Expect
    {
        public static void Equal(object wanted, object got, string what = "")
        {
            if (!Equals(wanted, got))
            {
                throw new FailedException($"{what} expected {wanted}, got {got}");
            }
        }

        public static void Contains(string part, string text)
        {
            if (!text.Contains(part))
            {
                throw new FailedException($"expected '{part}' in: {text}");
            }
        }

        public static async Task<TException> ThrowsAsync<TException>(Func<Task> act)
            where TException : Exception
        {
            try
            {
                await act();
            }
            catch (TException error)
            {
                return error;
            }
            throw new FailedException("expected " + typeof(TException).Name);
        }

        public static TException Throws<TException>(Action act)
            where TException : Exception
        {
            try
            {
                act();
            }
            catch (TException error)
            {
                return error;
            }
            throw new FailedException("expected " + typeof(TException).Name);
        }
    }

    /// <summary>
    /// Runs every public static method of the classes whose names end with "Tests", and reports the results. Usage:
    /// <c>Tests.exe FOLDER [PREFIX]</c>, where FOLDER holds the test vectors, and PREFIX selects tests by
    /// <c>Class.Method</c>.
    /// </summary>
    internal static class Program
    {
        public static string Vectors { get; private set; }

        private static int Main(string[] arguments)
        {
            Vectors = arguments[0];
            int passed = 0, failed = 0;
            foreach (var type in typeof(Program).Assembly.GetTypes())
            {
                if (!type.Name.EndsWith("Tests"))
                {
                    continue;
                }
                foreach (
                    var test in type.GetMethods(BindingFlags.Public | BindingFlags.Static | BindingFlags.DeclaredOnly))
                {
                    if (arguments.Length > 1 && !$"{type.Name}.{test.Name}".StartsWith(arguments[1]))
                    {
                        continue;
                    }
                    try
                    {
                        (test.Invoke(null, null) as Task)?.GetAwaiter().GetResult();
                        passed++;
                    }
                    catch (Exception error)
                    {
                        failed++;
                        Console.WriteLine(
                            $"{type.Name}.{test.Name}: {(error as TargetInvocationException)?.InnerException ?? error}");
                    }
                }
            }
            Console.WriteLine($"{passed} passed, {failed} failed");
            return failed == 0 && passed > 0 ? 0 : 1;
        }
    }
}
