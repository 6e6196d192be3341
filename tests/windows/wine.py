"""Windows' CPython and .NET under Wine, installed once into the user's cache folder."""

from __future__ import annotations

import contextlib
import platform
import subprocess
import sys
from functools import partial
from pathlib import Path

from tests.support.cache import ROOT, cached, cached_packages, declared_requirements, uv
from tests.support.requirements import require, require_tool
from tests.support.timeouts import DEADLINE_S

WINE = Path("/usr/lib/wine/wine64")  # Debian's wrapper script asks for 32-bit Wine
VERSION = "3.12"
EXTRAS = ("postgresql", "redis")
# With the mount manager, each stat() is a round trip to another process, which slows down imports.
_DISABLED = "mountmgr.sys,mshtml,winemenubuilder.exe,winedbg.exe"


@contextlib.contextmanager
def windows_python():
    """The command that runs it, with the package from the checkout."""
    _require_wine()
    requirements = declared_requirements(EXTRAS, sys_platform="win32", python_version=VERSION)
    python = cached(f"windows-python-{VERSION}", _install_python)
    packages = cached_packages("windows-packages", [VERSION, *requirements], partial(_install_packages, requirements))
    with _running_wine() as prefix:
        paths = f"WINEPATH=Z:{python}/Library/bin", f"PYTHONPATH=Z:{ROOT};Z:{packages}"
        yield [*_wine(prefix, *paths, "PYTHONDONTWRITEBYTECODE="), str(python / "python.exe")]


@contextlib.contextmanager
def windows_dotnet():
    """The command that runs an assembly, and the folder that has libzmq.dll."""
    _require_wine()
    folder = cached("windows-dotnet-10", partial(_install, ["dotnet-runtime=10.*", "zeromq=4.3.*"]))
    with _running_wine() as prefix:
        # Without mscoree, Wine loads no assembly. With W^X, mere reflection can crash .NET 10 under Wine 8.
        variables = f"WINEDLLOVERRIDES={_DISABLED}=", "DOTNET_EnableWriteXorExecute=0"
        yield [*_wine(prefix, *variables), str(folder / "dotnet/dotnet.exe")], folder / "Library/bin"


def _require_wine():
    require(WINE.exists() and platform.machine() == "x86_64", "needs Debian's wine64 on x86-64")


@contextlib.contextmanager
def _running_wine():
    """Wine's prefix. Its background processes end by themselves soon after the block."""
    prefix = cached("wine-prefix", lambda folder: _run_wine(folder, "winecfg", "-v", "win10"))
    # The first program starts Wine's services, which would hold its pipes open. The shell keeps them running.
    _run_wine(prefix, "cmd", "/c", "exit")
    quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    with subprocess.Popen([*_wine(prefix), "cmd"], stdin=subprocess.PIPE, **quiet):
        yield prefix


def _wine(prefix, *variables):
    disabled = f"WINEDLLOVERRIDES=mscoree,{_DISABLED}="
    return ["env", f"WINEPREFIX={prefix}", "WINEDEBUG=-all", disabled, *variables, str(WINE)]


def _run_wine(prefix, *arguments):
    quiet = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
    subprocess.run([*_wine(prefix), *arguments], check=True, timeout=5 * DEADLINE_S, **quiet)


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
