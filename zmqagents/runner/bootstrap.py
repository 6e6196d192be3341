"""The entry point of a worker. It ties the process to the runner before importing anything that may hang or fail."""

from __future__ import annotations

import importlib
import os
import socket
import sys
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path
from threading import Event, Lock, Thread

import msgspec

from zmqagents._platform.children import hold_lifeline, kill_own_group
from zmqagents.runner.control import MAX_ERROR_CHARS, START, STOP, VARIABLE, Launch, Report, encode
from zmqagents.runner.env_file import load_env_file
from zmqagents.runner.event_loop import WorkerLoop
from zmqagents.runner.footprint import FootprintRecorder, preload
from zmqagents.runner.loading import describe_error, load


class RunnerConnection:
    """The worker's end of the control connection. The process is killed when it closes."""

    def __init__(self) -> None:
        port, token = os.environ.pop(VARIABLE).split(":")
        self._socket = socket.create_connection(("127.0.0.1", int(port)))
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket.sendall(f"{token}\n".encode())
        self._lines = self._socket.makefile("rb", buffering=0)
        self.launch = msgspec.json.decode(self._lines.readline(), type=Launch)
        self._sending = Lock()
        self.start_requested = Event()
        self.stop_requested: Future[None] = Future()
        self.stop_requested.set_running_or_notify_cancel()
        Thread(target=self._listen, name="zmqagents-runner", daemon=True).start()

    def send(self, report: Report) -> None:
        """Report to the runner, unless it is gone. Any thread may call it."""
        with self._sending, suppress(OSError):
            self._socket.sendall(encode(report))

    def _listen(self) -> None:
        with suppress(OSError):
            for line in self._lines:
                if line == START:
                    self.start_requested.set()
                elif line == STOP:
                    self.stop_requested.set_result(None)
        kill_own_group()


def _wait_as_spare(runner: RunnerConnection, modules: tuple[str, ...]) -> FootprintRecorder:
    """Prepare all that an edit of the application can't outdate. The variables come first: frameworks read them."""
    env_file = runner.launch.application.env_file
    ignored = [] if env_file is None else load_env_file(Path(env_file))
    preload(modules)
    runner.start_requested.wait()
    if ignored:
        sys.stderr.write(f"ignoring {', '.join(ignored)} in {env_file}: the development server has its own settings\n")
    importlib.invalidate_caches()  # files may have been created while it waited
    return FootprintRecorder(Path.cwd(), runner.send)


def main() -> int:
    """Run the application, and return the exit status."""
    hold_lifeline()
    try:
        runner = RunnerConnection()
    except (OSError, msgspec.DecodeError) as error:
        sys.exit(f"zmqagents worker: could not connect to the runner: {error}")
    application = runner.launch.application
    directory = os.path.realpath(application.directory)  # late imports stay within this app version
    recorder = None
    try:
        if runner.launch.preload is not None:
            recorder = _wait_as_spare(runner, runner.launch.preload)
        sys.path.insert(0, directory)
        setup, factory = load(application.setup), load(application.factory)
        from zmqagents.runner.worker import serve  # noqa: PLC0415 - imports AutoGen

        loop = WorkerLoop()
        serving = serve(
            setup,
            factory,
            launch=runner.launch,
            send=runner.send,
            stop_requested=runner.stop_requested,
            loop=loop,
            recorder=recorder,
        )
        loop.run(serving)
    except BaseException as error:  # noqa: BLE001 - the application may raise anything, or call sys.exit
        if recorder is not None:
            recorder.finish(None)
        runner.send(Report("stopping", error=describe_error(error)[-MAX_ERROR_CHARS:]))
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
