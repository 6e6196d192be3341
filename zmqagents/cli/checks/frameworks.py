"""Tests the installed agent frameworks, by running the scripted turns of ``probes`` in a subprocess.

An adapter checks that the private names it uses exist, but a release can keep a name and stop calling it. Only running
a turn shows that. The subprocess has an empty folder as its home and working directory, and inherits only the variables
that Python needs. *Rejected:* removing the known settings, since frameworks keep adding variables for tracing.
"""

from __future__ import annotations

import asyncio
import json
import os
import site
import sys
import tempfile
from pathlib import Path
from subprocess import DEVNULL, PIPE

from zmqagents.cli.checks.findings import Finding, fail, ok, warn
from zmqagents.cli.checks.probes import REPORT_FILE, ProbeReport
from zmqagents.conversations.private_names import FRAMEWORKS, Versions, installed_version, version_advice
from zmqagents.errors import ConfigError

TIMEOUT_S = 120  # leaves time to compile the framework on a busy machine

_PACKAGES = {package.replace("_", "-"): package for package in FRAMEWORKS}
"""The subpackage with each adapter, by the name of its extra."""

_INHERITED = (
    *("PATH", "LD_LIBRARY_PATH", "DYLD_LIBRARY_PATH", "DYLD_FALLBACK_LIBRARY_PATH", "SYSTEMROOT", "LANG", "LC_ALL"),
    *("PYTHONDONTWRITEBYTECODE", "PYTHONHOME", "PYTHONNOUSERSITE", "PYTHONPYCACHEPREFIX", "PYTHONUTF8"),
)
# The path is set after startup, because auto-instrumentation starts from a sitecustomize.py on PYTHONPATH.
_PROGRAM = "import sys; sys.path[:] = sys.argv[2:]; from zmqagents.cli.checks.probes import main; main(sys.argv[1])"


def select_frameworks(names: str | None) -> list[str]:
    """Return the extras that ``--frameworks`` names, by default those of installed frameworks. Raises ConfigError."""
    installed = [extra for extra, package in _PACKAGES.items() if installed_version(FRAMEWORKS[package])]
    selected = installed if names is None else names.replace(",", " ").split()
    if not set(selected) <= {*installed, "none"}:
        raise ConfigError(f"--frameworks takes installed frameworks: choose from {', '.join([*installed, 'none'])}")
    return [extra for extra in installed if extra in selected]


async def check_framework(extra: str) -> Finding:
    """Check that a framework's hosted agents ask, call their model and run their tools as often as they should."""
    try:
        with tempfile.TemporaryDirectory(prefix="zmqagents-doctor-", ignore_cleanup_errors=True) as folder:
            report = await _run_probe(_PACKAGES[extra], folder)
    except OSError as error:  # a read-only container, say, which is no fault of the framework
        return warn(extra, f"not tested: {error}", "set TMPDIR to a writable folder, or pass --frameworks none")
    distribution = FRAMEWORKS[_PACKAGES[extra]]
    versions = Versions(distribution)
    if not report.problems:
        tested = versions.tested if versions.is_newer or versions.is_older else "the same"
        return ok(extra, f"{versions.installed} passed {report.turns} scripted turns; newest tested: {tested}")
    advice = version_advice(distribution)
    seen = f"{versions.installed}: {'; '.join(report.problems)}".removesuffix(f"; {advice}")  # require_names adds it
    if report.is_refused and versions.is_older:  # our extra wouldn't have installed it, so it may serve something else
        return warn(extra, seen, f"to host its agents, {advice}")
    return fail(extra, seen, advice)


async def _run_probe(package: str, folder: str) -> ProbeReport:
    environment = {
        **{name: os.environ[name] for name in _INHERITED if name in os.environ},
        **dict.fromkeys(("HOME", "USERPROFILE", "TMPDIR", "TEMP"), folder),
        "PYTHONUSERBASE": site.getuserbase(),
        "OTEL_SDK_DISABLED": "true",
    }
    command = [sys.executable, "-c", _PROGRAM, package, *_import_path()]
    process = await asyncio.create_subprocess_exec(
        *command, cwd=folder, env=environment, stdin=DEVNULL, stdout=DEVNULL, stderr=PIPE
    )
    try:
        _, log = await asyncio.wait_for(process.communicate(), TIMEOUT_S)
    except TimeoutError:
        return ProbeReport([f"the scripted turns did not finish within {TIMEOUT_S} s"])
    finally:
        if process.returncode is None:  # after the timeout, or Ctrl-C
            process.kill()
            await process.wait()
    try:
        return ProbeReport(*json.loads(await asyncio.to_thread(Path(folder, REPORT_FILE).read_bytes)))
    except FileNotFoundError, ValueError:
        last_line = log.decode(errors="replace").strip().rpartition("\n")[2]
        return ProbeReport([f"the test process exited with status {process.returncode}: {last_line or 'no output'}"])


def _import_path() -> list[str]:
    """Return ``sys.path`` for the probe.

    It omits the working directory, whose files could shadow a framework, unless zmqagents is there.
    """
    root = Path(__file__).resolve().parents[3]
    folders = [Path(entry).resolve() for entry in sys.path]
    return [str(folder) for folder in [*folders, root] if folder == root or folder != Path.cwd()]
