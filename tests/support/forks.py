"""Starts Python programs as forks of a server that has done their imports, which take most of a short program's time.

Write ``FORKED`` in place of ``sys.executable``, for ``subprocess`` or for asyncio. The fork is a child of the test's
process, with its own streams, folder and environment, so signals and exit statuses work as usual. Successive programs
come from two servers in turn, so that their hash seeds differ. The servers import no agent framework, since the package
patches those that it finds loaded.

A fork has more modules loaded than its program imports, doesn't free them at its exit, and collects garbage less often.
Mark a test ``real_start`` if that matters. Programs also start afresh with ``--all``, outside Linux, and whenever a
fork can't imitate the command, as with an option of the interpreter.
"""

import contextlib
import ctypes
import inspect
import itertools
import json
import os
import socket
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from tests.support.processes import FORKED, ROOT

SERVER = Path(__file__).with_name("fork_server.py")
LIBRARIES = [
    "asyncio",
    "autogen_core",
    "cbor2",
    "msgspec",
    "rich.table",
    "sqlite3",
    "typer",
    "zeroconf",
    "zmq",
]
PACKAGE = ["zmqagents.runtime.runtime", "zmqagents.state.sqlite", "zmqagents.discovery.mdns", "zmqagents.cli.main"]
_PR_SET_CHILD_SUBREAPER = 36
_IN_NETWORK = ["ip", "netns", "exec"]
_MAY_DIFFER = ("PYTHON", "PYTHONPATH", "PYTHONUNBUFFERED")  # only our scripts read the first; a fork applies the others
_UNSUPPORTED = ("executable", "pass_fds", "preexec_fn", "shell", "start_new_session", "uid")

_execute_child = subprocess.Popen._execute_child


class ForkServers:
    """A pytest plugin. The servers for each release's package are forks of those for the libraries."""

    def __init__(self):
        self._environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
        self._channels = {}
        self._turns = itertools.cycle(range(2))
        self._lock = threading.Lock()
        self._ending = contextlib.ExitStack()
        self._is_on = False

    def pytest_configure(self):
        subprocess.Popen._execute_child = lambda *arguments: self._execute_child(*arguments)  # noqa: PLW0108

    def pytest_unconfigure(self):
        subprocess.Popen._execute_child = _execute_child
        self._ending.close()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item):
        self._is_on = item.get_closest_marker("real_start") is None
        # Now, rather than while the test's own runtimes need the event loop.
        if self._is_on and {"cluster", "launch"} & set(item.fixturenames):
            for turn in range(2):
                self._server_of(turn, str(ROOT))

    def _execute_child(self, process, *arguments):
        """Replaces ``Popen._execute_child``, which gets the pipes and has to set the process id."""
        given = inspect.signature(_execute_child).bind(process, *arguments).arguments
        if self._is_on and (pid := self._fork(given)):
            process.pid, process._child_created = pid, True
            process._close_pipe_fds(*(given[pipe + end] for pipe in ("p2c", "c2p", "err") for end in ("read", "write")))
        else:
            _execute_child(process, *arguments)

    def _fork(self, given):
        """The id of the forked program; 0 if it has to start afresh."""
        command = list(given["args"]) if isinstance(given["args"], list | tuple) else [given["args"]]
        network, (python, *rest) = (command[3], command[4:]) if command[:3] == _IN_NETWORK else (None, command)
        if python is not FORKED or any(given[name] for name in _UNSUPPORTED):
            return 0
        environment = os.environ if given["env"] is None else given["env"]
        has_option = str(rest[0]).startswith("-") and rest[0] not in ("-c", "-m")
        if has_option or _interpreter_settings(environment) != _interpreter_settings(self._environment):
            return 0
        request = _request(rest, given["cwd"] or ".", environment, network)
        source = next((folder for folder in request["path"] if Path(folder, "zmqagents/__init__.py").exists()), ROOT)
        ends = (given["p2cread"], given["c2pwrite"], given["errwrite"])
        with self._lock:
            channel = self._server_of(next(self._turns), str(source))
            streams = [number if end == -1 else end for number, end in enumerate(ends)]
            return 0 if channel is None else _adopt(channel, request, streams)

    def _server_of(self, turn, source=None):
        """The socket of a server; None if ``source`` has other versions of the libraries."""
        key = turn, source
        if key not in self._channels:
            ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
            with theirs, Path(os.devnull).open("wb") as null:
                if source is None:
                    command = [sys.executable, SERVER, *LIBRARIES]
                    server = subprocess.Popen(command, stdin=theirs, stdout=null, cwd=ROOT, env=self._environment)
                    pid = self._ending.enter_context(server).pid
                else:
                    # For a module that a release lacks, the editable install would supply today's.
                    modules = [name for name in PACKAGE if Path(source, f"{name.replace('.', '/')}.py").exists()]
                    request = _request([SERVER, *modules], ROOT, self._environment | {"PYTHONPATH": source})
                    if pid := _adopt(self._server_of(turn), request, [theirs.fileno(), null.fileno(), 2]):
                        self._ending.callback(os.waitpid, pid, 0)
            self._ending.callback(ours.close)
            self._ending.callback(ours.shutdown, socket.SHUT_RDWR)  # a fork of this process may have a copy
            self._channels[key] = ours if pid else None
        return self._channels[key]


def _interpreter_settings(environment):
    """The variables that only a starting interpreter reads."""
    prefixes = ("PYTHON", "LANG=", "LC_", "LD_", "MALLOC_")
    settings = {f"{name}={value}" for name, value in environment.items() if name not in _MAY_DIFFER}
    return {setting for setting in settings if setting.startswith(prefixes)}


def _request(arguments, folder, environment, network=None):
    folder = Path(folder).resolve()
    first = folder if arguments[0] in ("-c", "-m") else (folder / arguments[0]).resolve().parent
    others = [folder / entry for entry in str(environment.get("PYTHONPATH", "")).split(os.pathsep) if entry]
    return {
        "arguments": arguments,
        "cwd": folder,
        "env": dict(environment),
        "path": [first, *others],
        "network": network,
    }


def _adopt(channel, request, streams):
    """Have the server fork a program, which becomes our child. Returns its id, or 0 if the server refuses."""
    prctl = ctypes.CDLL(None).prctl
    # Only for a moment, or the orphans of killed programs would stay as our zombies.
    prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        socket.send_fds(channel, [json.dumps(request, default=os.fspath).encode()], streams)
        return int(channel.recv(32))
    finally:
        prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
