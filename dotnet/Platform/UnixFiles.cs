using System;
using System.ComponentModel;
using System.IO;
using System.Runtime.InteropServices;
using System.Text;

namespace ZmqAgents.Platform
{
    /// <summary>Who can use a file or folder.</summary>
    internal enum Access
    {
        /// <summary>Only this user, who owns it.</summary>
        Private,

        /// <summary>This user owns it, and others have a right to it.</summary>
        Open,

        /// <summary>Another user owns it.</summary>
        Foreign,
    }

    /// <summary><see cref="Files"/> on Linux and macOS.</summary>
    internal static class UnixFiles
    {
        private const string Library = "libc";
        private const int OwnerOnly = 0x1c0, Others = 0x3f; // 0700 and 0077
        private const int MaxPathBytes = 4096; // Linux's PATH_MAX, which is above that of macOS

        public static string Resolve(string path)
        {
            var resolved = new byte[MaxPathBytes];
            return realpath(Encode(path), resolved) == IntPtr.Zero ? null : Decode(resolved);
        }

        public static Access AccessOf(string path)
        {
            uint owner, mode;
            if (Os.IsMac)
            {
                ReadOnMac(path, out owner, out mode);
            }
            else
            {
                ReadOnLinux(path, out owner, out mode);
            }
            if (owner != geteuid())
            {
                return Access.Foreign;
            }
            return (mode & Others) == 0 ? Access.Private : Access.Open;
        }

        /// <summary>Takes all rights from other users.</summary>
        public static void CloseFolder(string folder) => Check(chmod(Encode(folder), OwnerOnly));

        /// <summary>Creates an empty private file beside <paramref name="file"/>, and returns its path.</summary>
        public static string CreateDraft(string file)
        {
            byte[] draft = Encode(file + ".XXXXXX");
            int descriptor = mkstemp(draft); // open() is variadic, which P/Invoke gets wrong on Apple's processors
            Check(descriptor);
            close(descriptor);
            return Decode(draft);
        }

        /// <summary>Gives a file a second name, which must not exist.</summary>
        public static void Link(string file, string name) => Check(link(Encode(file), Encode(name)));

        /// <summary>Unlike that of stat(2), the structure of statx(2) is the same on all processors.</summary>
        private static void ReadOnLinux(string path, out uint owner, out uint mode)
        {
            const int WorkingDirectory = -100, ModeAndOwner = 0x2 | 0x8, OwnerAt = 20, ModeAt = 28;
            var status = new byte[256];
            Check(statx(WorkingDirectory, Encode(path), 0, ModeAndOwner, status));
            owner = BitConverter.ToUInt32(status, OwnerAt);
            mode = BitConverter.ToUInt16(status, ModeAt);
        }

        /// <summary>See getattrlist(2), whose structures are the same on all processors too.</summary>
        private static void ReadOnMac(string path, out uint owner, out uint mode)
        {
            const uint Bitmaps = 5, OwnerId = 0x8000, AccessMask = 0x20000;
            uint[] wanted = { Bitmaps, OwnerId | AccessMask, 0, 0, 0, 0 };
            var values = new uint[3]; // their length comes first
            Check(getattrlist(Encode(path), wanted, values, (IntPtr)(values.Length * sizeof(uint)), 0));
            owner = values[1];
            mode = values[2];
        }

        private static void Check(int result)
        {
            if (result < 0)
            {
                throw new IOException(new Win32Exception(Marshal.GetLastWin32Error()).Message);
            }
        }

        private static byte[] Encode(string path) => Encoding.UTF8.GetBytes(path + "\0");

        private static string Decode(byte[] path) => Encoding.UTF8.GetString(path, 0, Array.IndexOf(path, (byte)0));

        [DllImport(Library)]
        private static extern IntPtr realpath(byte[] path, [Out] byte[] resolved);

        [DllImport(Library)]
        private static extern uint geteuid();

        [DllImport(Library, SetLastError = true)]
        private static extern int statx(int folder, byte[] path, int flags, uint mask, [Out] byte[] status);

        [DllImport(Library, SetLastError = true)]
        private static extern int getattrlist(byte[] path, uint[] wanted, [Out] uint[] values, IntPtr size, int flags);

        [DllImport(Library, SetLastError = true)]
        private static extern int chmod(byte[] path, int mode);

        [DllImport(Library, SetLastError = true)]
        private static extern int mkstemp([In, Out] byte[] template);

        [DllImport(Library)]
        private static extern int close(int descriptor);

        [DllImport(Library, SetLastError = true)]
        private static extern int link(byte[] file, byte[] name);
    }
}
