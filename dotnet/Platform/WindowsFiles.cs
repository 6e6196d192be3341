using System;
using System.ComponentModel;
using System.IO;
using System.Runtime.InteropServices;
using System.Text;
using System.Text.RegularExpressions;
using Microsoft.Win32.SafeHandles;

namespace ZmqAgents.Platform
{
    /// <summary><see cref="Files"/> on Windows.</summary>
    internal static class WindowsFiles
    {
        private const string Kernel = "kernel32.dll", Security = "advapi32.dll";
        private const int GenericWrite = 0x40000000, ShareAll = 7, CreateNew = 1, OpenExisting = 3;
        private const int BackupSemantics = 0x02000000; // without it, a folder can't be opened
        private const int TokenQuery = 8, TokenUser = 1, TokenUserBytes = 128, SddlRevision = 1;
        private const int MaxPathChars = 32768;

        private static readonly IntPtr OwnProcess = new IntPtr(-1);

        public static string Resolve(string path)
        {
            using (var handle = CreateFileW(path, 0, ShareAll, null, OpenExisting, BackupSemantics, IntPtr.Zero))
            {
                var resolved = new StringBuilder(MaxPathChars);
                if (handle.IsInvalid || GetFinalPathNameByHandleW(handle, resolved, MaxPathChars, 0) == 0)
                {
                    return null;
                }
                return Regex.Replace(resolved.Replace(@"\\?\UNC\", @"\\").ToString(), @"\A\\\\\?\\", "");
            }
        }

        /// <summary>Creates an empty private file beside <paramref name="file"/>, and returns its path.</summary>
        public static string CreateDraft(string file)
        {
            string draft = $"{file}.{Guid.NewGuid():N}";
            // It inherits no rights. It names the user, because an elevated process's files belong to Administrators.
            string rights = $"D:P(A;;FA;;;{UserSid()})";
            var security = new SecurityAttributes();
            Check(ConvertStringSecurityDescriptorToSecurityDescriptorW(
                rights, SddlRevision, out security.Descriptor, IntPtr.Zero));
            try
            {
                using (var handle = CreateFileW(draft, GenericWrite, 0, security, CreateNew, 0, IntPtr.Zero))
                {
                    Check(!handle.IsInvalid);
                }
            }
            finally
            {
                LocalFree(security.Descriptor);
            }
            return draft;
        }

        private static string UserSid()
        {
            IntPtr token, text = IntPtr.Zero;
            int size;
            Check(OpenProcessToken(OwnProcess, TokenQuery, out token));
            IntPtr user = Marshal.AllocHGlobal(TokenUserBytes);
            try
            {
                Check(GetTokenInformation(token, TokenUser, user, TokenUserBytes, out size));
                Check(ConvertSidToStringSidW(Marshal.ReadIntPtr(user), out text));
                return Marshal.PtrToStringUni(text);
            }
            finally
            {
                LocalFree(text);
                Marshal.FreeHGlobal(user);
                CloseHandle(token);
            }
        }

        private static void Check(bool isDone)
        {
            if (!isDone)
            {
                throw new IOException(new Win32Exception(Marshal.GetLastWin32Error()).Message);
            }
        }

        [DllImport(Kernel, CharSet = CharSet.Unicode, SetLastError = true)]
        private static extern SafeFileHandle CreateFileW(
            string path, int access, int share, SecurityAttributes security, int creation, int flags, IntPtr template);

        [DllImport(Kernel, CharSet = CharSet.Unicode)]
        private static extern int GetFinalPathNameByHandleW(
            SafeFileHandle handle, StringBuilder path, int size, int flags);

        [DllImport(Kernel)]
        private static extern bool CloseHandle(IntPtr handle);

        [DllImport(Kernel)]
        private static extern IntPtr LocalFree(IntPtr memory);

        [DllImport(Security, SetLastError = true)]
        private static extern bool OpenProcessToken(IntPtr process, int access, out IntPtr token);

        [DllImport(Security, SetLastError = true)]
        private static extern bool GetTokenInformation(IntPtr token, int kind, IntPtr data, int room, out int size);

        [DllImport(Security, SetLastError = true)]
        private static extern bool ConvertSidToStringSidW(IntPtr sid, out IntPtr text);

        [DllImport(Security, CharSet = CharSet.Unicode, SetLastError = true)]
        private static extern bool ConvertStringSecurityDescriptorToSecurityDescriptorW(
            string text, int revision, out IntPtr descriptor, IntPtr size);

        [StructLayout(LayoutKind.Sequential)]
        private sealed class SecurityAttributes
        {
            public int Size = Marshal.SizeOf(typeof(SecurityAttributes));
            public IntPtr Descriptor;
            public int IsInherited = 0;
        }
    }
}
