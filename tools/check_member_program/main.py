"""The command line of tools/check-member, and the processes that it starts."""

from __future__ import annotations

import argparse
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import zmq

from tools.check_member_program.link import Link
from tools.check_member_program.walk import CHOICES, Walk
from tools.check_member_program.wire import ViolationError, Wire
from zmqagents.keys import make_key

DESCRIPTION = """\
Tests a member of a cluster, written in any language, over real sockets on loopback. The tester is a correct peer on a
bad path: it loses, repeats and regroups frames, and resets the link."""
EPILOG = """\
COMMAND must join the cluster that these variables describe, and host the agent type "probe":
  ZMQAGENTS_CLUSTER, ZMQAGENTS_SEEDS (with --forwarder: BROKER_URL),
  ZMQAGENTS_INSECURE_LAN=1 for plain connections (with --key: ZMQAGENTS_CLUSTER_KEY)
docs/reference/protocol-tests.md#write-a-member says what the probe does.

example:
  tools/check-member --key --forwarder -- python tools/check_member_program/probe.py

exit status: 0 if every rule held, 1 if one did not or a program has exited, 2 for wrong arguments, 130 after Ctrl-C"""
SHOWN_LINES = 30  # of each program's output


class ProgramError(Exception):
    """The member or the forwarder isn't running."""


class Program:
    """A command with its output in a file. It has its own process group, since a launcher may start the real one."""

    def __init__(self, name: str, command: Sequence[str], environment: dict[str, str], folder: Path) -> None:
        self.name = name
        self._file = folder / name
        try:
            with self._file.open("wb") as file:
                self._process = subprocess.Popen(
                    command, env=environment, stdin=subprocess.DEVNULL, stdout=file, stderr=file, start_new_session=True
                )
        except OSError as error:
            raise ProgramError(f"the {name} can't be started: {error}") from None

    def output(self) -> str:
        """Return all that it has printed."""
        return self._file.read_text(errors="replace")

    def check(self) -> None:
        """Raise ProgramError if it has exited."""
        if self._process.poll() is not None:
            raise ProgramError(f"the {self.name} has exited with status {self._process.returncode}")

    def close(self) -> None:
        """End it. SIGTERM comes first, so that the forwarder's single file deletes what it has unpacked."""
        for number in (signal.SIGTERM, signal.SIGKILL):
            with suppress(ProcessLookupError, subprocess.TimeoutExpired):
                os.killpg(self._process.pid, number)
                self._process.wait(3)


class Session:
    """One member under test. What it starts ends with ``stack``."""

    def __init__(self, options: argparse.Namespace, stack: ExitStack) -> None:
        self._options = options
        self._stack = stack
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="check-member-")))
        self._key = make_key() if options.key else None
        self._programs: list[Program] = []
        self._exchange: list[str] = []

    def run(self) -> int:
        """Take the walks, print the result, and return the exit status."""
        options = self._options
        steps = [step for step in CHOICES if step not in options.without]
        seen: Counter[str] = Counter()
        seed = options.seed
        try:
            link = self._connect()
            for seed in range(options.seed, options.seed + options.walks):
                self._exchange.clear()
                Walk(link, seed, seen).run(steps)
        except (ViolationError, ProgramError) as error:
            self._explain(error, seed)
            return 1
        print(f"Passed {options.walks} walks: {', '.join(f'{count} {name}' for name, count in seen.most_common())}.")
        return 0

    def _connect(self) -> Link:
        options = self._options
        forwarder = self._start_forwarder() if options.forwarder else None
        context = self._stack.enter_context(zmq.Context())
        wire = self._stack.enter_context(closing(Wire(context, options.cluster, self._key, forwarder)))
        self._exchange = wire.exchange
        variable = "BROKER_URL" if forwarder else "ZMQAGENTS_SEEDS"
        self._start("member", options.command, {variable: wire.endpoint})
        link = Link(wire, options.cluster, options.timeout, self._check_programs)
        link.await_member()
        return link

    def _start_forwarder(self) -> str:
        command = [*shlex.split(self._options.forwarder), "--bind", "tcp://127.0.0.1:0"]
        forwarder = self._start("forwarder", command, {})
        end_s = time.monotonic() + self._options.timeout
        while time.monotonic() < end_s:
            found = re.search(r"listens at (tcp://127\.0\.0\.1:\d+)\D", forwarder.output())
            if found:
                return found[1]
            forwarder.check()
            time.sleep(0.05)
        raise ProgramError("the forwarder doesn't say where it listens")

    def _start(self, name: str, command: Sequence[str], settings: dict[str, str]) -> Program:
        # The user's own settings would lead the member into a real cluster or store.
        environment = {
            variable: value
            for variable, value in os.environ.items()
            if variable == "ZMQAGENTS_LIBZMQ" or not variable.startswith(("ZMQAGENTS_", "BROKER_URL"))
        }
        environment["ZMQAGENTS_CLUSTER"] = self._options.cluster
        environment["ZMQAGENTS_DISCOVERY"] = "none"
        environment["ZMQAGENTS_LISTEN"] = "loopback"
        if self._key is None:
            environment["ZMQAGENTS_INSECURE_LAN"] = "1"
        else:
            environment["ZMQAGENTS_CLUSTER_KEY"] = self._key
        program = self._stack.enter_context(closing(Program(name, command, environment | settings, self._folder)))
        self._programs.append(program)
        return program

    def _check_programs(self) -> None:
        for program in self._programs:
            program.check()

    def _explain(self, error: Exception, seed: int) -> None:
        sections = {f"The {one.name}'s last output": one.output().splitlines()[-SHOWN_LINES:] for one in self._programs}
        sections["The exchange"] = self._exchange
        for title, lines in sections.items():
            if lines:
                print(f"{title}:", *lines, "", sep="\n")
        print(f"FAILED: {error}")
        print(f"To take the same steps again, use --seed {seed} --walks 1")


def make_parser() -> argparse.ArgumentParser:
    """The command line."""
    parser = argparse.ArgumentParser(
        prog="tools/check-member",
        usage="%(prog)s [options] -- COMMAND...",
        description=DESCRIPTION,
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("command", nargs="+", metavar="COMMAND", help="starts the member")
    add("--walks", type=int, default=50, metavar="N", help="how many random walks to take (default: 50)")
    add("--seed", type=int, default=0, metavar="N", help="of the first walk; the others count up (default: 0)")
    add("--key", action="store_true", help="use a new cluster key")
    add(
        "--forwarder",
        nargs="?",
        const=shlex.join([sys.executable, "-m", "zmqagents.forwarder"]),
        metavar="PROGRAM",
        help="start a forwarder, by default the package's, and test through it",
    )
    add("--cluster", default="default", metavar="NAME", help="the cluster's name (default: default)")
    add("--timeout", type=float, default=30.0, metavar="S", help="seconds to wait for what must happen (default: 30)")
    add("--without", action="append", default=[], choices=CHOICES, metavar="STEP", help="leave out one of: %(choices)s")
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    """Return the exit status."""
    parser = make_parser()
    options = parser.parse_args(arguments)
    if options.walks < 1 or set(options.without) == set(CHOICES):
        parser.error("that would test nothing")
    try:
        with ExitStack() as stack:
            # The programs have their own process groups, so only we can end them.
            for number in (signal.SIGTERM, signal.SIGHUP):
                stack.callback(signal.signal, number, signal.signal(number, signal.default_int_handler))
            return Session(options, stack).run()
    except KeyboardInterrupt:
        return 130
