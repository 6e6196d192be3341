"""Runs the first half of scenarios on a release from Git history, and saves the stores that it leaves."""

import argparse
import contextlib
import os
import socket
import subprocess
import sys
import sysconfig
import tempfile
import time
from dataclasses import replace
from pathlib import Path

from tests.compatibility import releases
from tests.compatibility.stored import captures, dumps
from tests.compatibility.stored.scene import Scene, module_of
from tests.support.databases import PostgresqlServer, RedisServer, running
from tests.support.processes import ROOT

SITE = """import socket
socket.gethostname = lambda: "capture-host"
"""


class Stage:
    """A release in a temporary folder, and the servers that it has needed so far."""

    def __init__(self, release, stack):
        self.release = release
        self._stack = stack
        self._servers = {}
        self._stages = {release: self}
        self._source = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="zmqagents-")))
        releases.with_current_tests(releases.RELEASES[release], self._source)
        if release in releases.LAST_PYDANTIC_AI:
            releases.link_pydantic_ai(releases.LAST_PYDANTIC_AI[release], self._source)
        # Stored tracebacks have the paths of modules, and stored instance ids the name of the host.
        (self._source / "sitecustomize.py").write_text(SITE)
        for name in ("stdlib", "purelib"):
            (self._source / name).symlink_to(sysconfig.get_path(name))

    def python(self, *arguments):
        """The output of a Python process that runs the release."""
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("ZMQAGENTS_")}
        inherited.pop("PYTHONDONTWRITEBYTECODE", None)
        path = os.pathsep.join(str(self._source / name) for name in ("", "stdlib", "purelib"))
        environment = inherited | {"PYTHONPATH": path, "PYTHONHASHSEED": "1"}
        command = [sys.executable, *arguments]
        done = subprocess.run(command, cwd=self._source, env=environment, capture_output=True, check=False)
        if done.returncode:
            sys.exit(f"{done.stderr.decode()}\n{self.release} has failed to run {arguments}")
        return done.stdout

    def _empty_store(self, engine, folder):
        if engine in ("sqlite", "files"):
            return f"sqlite://{folder}.db"
        if engine not in self._servers:
            server = RedisServer() if engine == "redis" else PostgresqlServer()
            self._servers[engine] = self._stack.enter_context(running(server))
        server = self._servers[engine]
        return server.fresh_url() if engine == "redis" else dumps.new_database(server)

    def _prepare(self, scenario, scene, release):
        """Let a later release fill the store first, so that this one runs as after a rollback."""
        if release not in self._stages:
            self._stages[release] = Stage(release, self._stack)
        self._stages[release].python(*replace(scene, half="prepare").arguments(scenario))

    def capture(self, scenario, engine):
        folder = self._source / f"{scenario}-{engine}"
        folder.mkdir()
        scene = Scene("begin", self.release, self._empty_store(engine, folder), f"stored-{scenario}", folder)
        if preparer := getattr(module_of(scenario), "PREPARED_BY", None):
            self._prepare(scenario, scene, preparer)
        assert self.python(*scene.arguments(scenario)).split()[-1].decode() == self.release
        capture = captures.Capture(
            commit=releases.RELEASES[self.release],
            cluster=scene.cluster,
            captured_s=int(time.time()),
            files={file.name: file.read_text(encoding="utf-8") for file in sorted(folder.iterdir())},
            dump=[] if engine == "files" else dumps.DUMP[engine](scene.url),
            export=[],
        )
        if engine == "sqlite":
            export = self.python("-m", "zmqagents", "state", "export", "--state", scene.url)
            capture.export = export.decode().split("\n")
        _refuse_traces_of_this_machine(capture.text())
        return capture


def _refuse_traces_of_this_machine(text):
    traces = [f"{folder}/" for folder in (ROOT, Path.home(), sys.prefix, sys.base_prefix)]
    if len(socket.gethostname()) > 5:  # a shorter name could occur by chance
        traces.append(socket.gethostname())
    for trace in traces:
        if trace in text or trace.encode().hex() in text.lower():
            sys.exit(f"the store or its files contain {trace!r}")


def main():
    parser = argparse.ArgumentParser(prog="tools/capture-stores", description=__doc__)
    parser.add_argument("release", choices=releases.RELEASES, metavar="RELEASE", help="a version in releases.py")
    parser.add_argument("scenarios", nargs="*", metavar="SCENARIO", help="default: all that the release must have")
    parser.add_argument("--again", action="store_true", help="replace the captures that exist")
    given = parser.parse_args()
    if unknown := set(given.scenarios) - set(captures.SCENARIOS):
        parser.error(f"unknown scenarios: {', '.join(sorted(unknown))}")
    with contextlib.ExitStack() as stack:
        stage = Stage(given.release, stack)
        for scenario in given.scenarios or captures.SCENARIOS:
            for engine in captures.engines_of(given.release, scenario):
                path = captures.path_of(given.release, scenario, engine)
                if given.again or not path.exists():
                    stage.capture(scenario, engine).write(path)
                    print(f"{path.relative_to(ROOT)}: {path.stat().st_size:,} bytes", flush=True)  # noqa: T201
