"""Windows' CPython and .NET under Wine, installed once into the user's cache folder."""

from __future__ import annotations

import contextlib
import platform
import shutil
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

import psutil

from tests.support.cache import ROOT, cached, cached_packages, declared_requirements, uv
from tests.support.requirements import require, require_tool
from tests.support.timeouts import DEADLINE_S

WINE = Path("/usr/lib/wine/wine64")  # Debian's wrapper script asks for 32-bit Wine
SERVER = WINE.with_name("wineserver")
VERSION = "3.14"  # the newest that conda-forge has for Windows
STARTUP = Path(__file__).with_name("startup")  # makes up for that; delete it when VERSION is 3.15
EXTRAS = ("postgresql", "redis")
# With the mount manager, each stat() is a round trip to another process, which slows down imports.
_DISABLED = "mountmgr.sys,mshtml,winemenubuilder.exe,winedbg.exe"
_QUIET = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)


class Wine:
    """A Wine server and its services, for the prefix in a folder.

    If a process is killed inside ``select()``, Wine 8's server keeps its sockets and polls them in a busy loop, which
    slows down all later programs. So no two tests share a server, and a test restarts it after a kill.
    """

    def __init__(self, prefix):
        self._prefix = str(prefix)
        self._environment = [
            "env",
            f"WINEPREFIX={prefix}",
            f"TMPDIR={prefix}",  # for the server's socket
            "WINEDEBUG=-all",
            f"WINEDLLOVERRIDES=mscoree,{_DISABLED}=",
        ]

    def command(self, *variables):
        return [*self._environment, *variables, str(WINE)]

    def run(self, *arguments):
        subprocess.run([*self.command(), *arguments], check=True, timeout=5 * DEADLINE_S, **_QUIET)

    def start(self):
        # The first program starts Wine's services, which would hold its pipes open. The shell keeps them running.
        self.run("cmd", "/c", "exit")
        self._shell = subprocess.Popen([*self.command(), "cmd"], **(_QUIET | {"stdin": subprocess.PIPE}))

    def stop(self):
        self.end_server()
        # The server may have crashed after a kill. Its clients, the shell among them, then wait for it for ever.
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                if process.environ().get("WINEPREFIX") == self._prefix:
                    process.kill()
        self._shell.communicate(timeout=DEADLINE_S)

    def restart(self):
        self.stop()
        self.start()

    def end_server(self):
        """Ends all Windows processes, and waits until the server has saved the registry and exited."""
        server = [*self._environment, SERVER]
        subprocess.run([*server, "--kill"], check=False, timeout=DEADLINE_S)  # fails if it has just ended by itself
        subprocess.run([*server, "--wait"], check=True, timeout=DEADLINE_S)


@contextlib.contextmanager
def running_wine():
    """A server of its own, which needs a prefix of its own. Only the drives are shared."""
    require(WINE.exists() and platform.machine() == "x86_64", "needs Debian's wine64 on x86-64")
    template = cached("wine-prefix", _create_prefix)
    with tempfile.TemporaryDirectory(prefix="zmqagents-wine-") as prefix:
        for name in ("system.reg", "user.reg", "userdef.reg", ".update-timestamp"):
            shutil.copy(template / name, prefix)
        for name in ("dosdevices", "drive_c"):
            Path(prefix, name).symlink_to(template / name)
        wine = Wine(prefix)
        wine.start()
        try:
            yield wine
        finally:
            wine.stop()


def windows_python(wine):
    """The command that runs it, with the package from the checkout."""
    requirements = declared_requirements(EXTRAS, sys_platform="win32", python_version=VERSION)
    python = cached(f"windows-python-{VERSION}", _install_python)
    packages = cached_packages("windows-packages", [VERSION, *requirements], partial(_install_packages, requirements))
    paths = f"WINEPATH=Z:{python}/Library/bin", f"PYTHONPATH=Z:{STARTUP};Z:{ROOT};Z:{packages}"
    return [*wine.command(*paths, "PYTHONDONTWRITEBYTECODE="), str(python / "python.exe")]


def windows_dotnet(wine):
    """The command that runs an assembly, and the folder that has libzmq.dll."""
    folder = cached("windows-dotnet-10", partial(_install, ["dotnet-runtime=10.*", "zeromq=4.3.*"]))
    # Without mscoree, Wine loads no assembly. With W^X, mere reflection can crash .NET 10 under Wine 8.
    variables = f"WINEDLLOVERRIDES={_DISABLED}=", "DOTNET_EnableWriteXorExecute=0"
    return [*wine.command(*variables), str(folder / "dotnet/dotnet.exe")], folder / "Library/bin"


def _create_prefix(folder):
    folder.mkdir()
    wine = Wine(folder)
    wine.run("winecfg", "-v", "win10")
    wine.end_server()


def _install(packages, folder):
    source = ["--platform=win-64", "--override-channels", "--channel=conda-forge"]
    subprocess.run([require_tool("micromamba"), "create", "--yes", "--prefix", folder, *source, *packages], check=True)


def _install_python(folder):
    linker = require_tool("x86_64-w64-mingw32-ld")
    _install([f"python={VERSION}"], folder)
    (folder / "DLLs/_wmi.pyd").unlink()  # Wine 8 aborts in it
    # Extensions written in Rust need one function of a library that Wine 8 lacks.
    (folder / "prng.def").write_text("EXPORTS\nProcessPrng = advapi32.SystemFunction036\n")
    subprocess.run([linker, "--shared", "-e", "0", "prng.def", "-o", "bcryptprimitives.dll"], cwd=folder, check=True)


def _install_packages(requirements, folder, constraints):
    target = ["--python-platform=x86_64-pc-windows-msvc", f"--python-version={VERSION}", "--target", folder]
    options = ["--python", sys.executable, "--only-binary=:all:", "--constraint", constraints]
    uv("pip", "install", *target, *options, *requirements)
