"""Runs each plan or scenario in a fork of a dedicated interpreter, which this module also is the program of.

The order of a set of strings depends on the hash seed, which only a new interpreter can fix. A fork gives every run the
same state of all modules, and ends without finalizing the tasks of killed processes.
"""

from __future__ import annotations

import gc
import os
import pkgutil
import signal
import subprocess
import sys
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import msgspec
from msgspec import Struct

from tests.simulation.cluster.plan import Plan, Report, plan_of, simpler_plans
from tests.support.shared_codecs import PACKAGES, share_codecs

ROOT = Path(__file__).resolve().parents[3]
MAX_CPU_S = 120  # of one plan, which needs a few seconds unless it spins


class PlanRequest(Struct, tag=True):
    plan: Plan
    mutant: str | None
    is_traced: bool


class ScenarioRequest(Struct, tag=True):
    name: str
    """``module:class``."""
    arguments: dict[str, Any]
    is_traced: bool


class Outcome(Struct):
    """What became of a scenario."""

    violations: dict[str, str]
    """The first example for each rule that was broken."""
    seen: Any = None
    """What its ``play`` has returned."""
    trace: list[str] = []


class Simulator:
    """Up to ``jobs`` interpreters. They end when it is closed, or when this process does."""

    def __init__(self, jobs=1, root=ROOT):
        """``root`` is the folder that contains ``zmqagents`` and ``tests``."""
        command = [sys.executable, "-m", "tests.simulation.cluster.runner"]
        environ = {name: value for name, value in os.environ.items() if not name.startswith("ZMQAGENTS_")}
        options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "cwd": root, "start_new_session": True}
        self._children = [
            subprocess.Popen(command, env={**environ, "PYTHONHASHSEED": "0"}, **options) for _ in range(jobs)
        ]
        self._owing = set()  # the children whose last response is unread
        self._idle = SimpleQueue()
        for child in self._children:
            self._idle.put(child)
        self._threads = ThreadPoolExecutor(jobs)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._threads.shutdown(wait=False, cancel_futures=True)
        for child in self._children:
            os.killpg(child.pid, signal.SIGKILL)  # with its fork
        self._threads.shutdown()
        for child in self._children:
            child.communicate()

    def run(self, plan, mutant=None, *, is_traced=False):
        return self._ask(PlanRequest(plan, mutant, is_traced), Report)

    def run_scenario(self, scenario, *, is_traced=False, **arguments):
        """``scenario`` is a subclass of ``Scenario``. Its arguments and its result travel as JSON."""
        name = f"{scenario.__module__}:{scenario.__qualname__}"
        return self._ask(ScenarioRequest(name, arguments, is_traced), Outcome)

    def _ask(self, request, response_class):
        child = self._idle.get()
        try:
            if child in self._owing:  # a test has timed out, and its response must not pass for this one's
                child.stdout.readline()
            os.write(child.stdin.fileno(), msgspec.json.encode(request) + b"\n")
            self._owing.add(child)
            line = child.stdout.readline()
            self._owing.remove(child)
        finally:
            self._idle.put(child)
        if not line:
            raise RuntimeError("the simulator has ended; its error is above")
        return msgspec.json.decode(line, type=response_class)

    def run_all(self, plans, mutant=None):
        """Yields the reports in the order of the plans."""
        return self.map(lambda plan: self.run(plan, mutant), plans)

    def map(self, function, plans):
        """Call the function for each plan, with one thread per interpreter, and yield its results in order."""
        return self._threads.map(function, plans)

    def shrink(self, plan, rule, mutant=None):
        """The simplest plan that still breaks the rule, as far as a greedy search finds it."""
        skipped = 0
        while candidates := list(simpler_plans(plan))[skipped:]:
            if rule in self.run(candidates[0], mutant).violations:
                plan = candidates[0]
            else:
                skipped += 1
        return plan


# -- the dedicated interpreter -------------------------------------------------------------------------------------


def serve():
    import zmqagents
    from tests.simulation.cluster import world

    assert Path(zmqagents.__file__).parents[1].samefile("."), f"{zmqagents.__file__} is not the package to simulate"

    def run(request, trace):
        if isinstance(request, ScenarioRequest):
            scenario = pkgutil.resolve_name(request.name)(trace=trace, **request.arguments).run()
            return Outcome(scenario.oracle.violations, scenario.seen)
        if request.mutant is not None:
            from tests.simulation.cluster.mutants import CHANGES  # its imports may not exist in another commit

            CHANGES[request.mutant].plant()
        return world.simulate(request.plan, trace)

    def report_of(request):
        trace = []
        report = run(request, trace.append if request.is_traced else None)
        if threading.active_count() > 1:
            report.violations["a thread has leaked into the simulation"] = str(threading.enumerate())
        report.trace = trace
        return report

    gc.disable()
    with suppress(ImportError, AttributeError):  # another commit may build its codecs elsewhere
        share_codecs((*PACKAGES, "tests.simulation."))
    # Exceptions are sent and stored with their tracebacks, whose paths and line numbers must not change a fingerprint.
    sys.tracebacklimit = 0
    sys.addaudithook(_refuse_sockets)
    # So that no fork has to import, compile or cache anything. Their tasks must stay referenced.
    _warmed_up = [world.World(plan_of(seed, faults=("upgrade",)), None).run() for seed in range(2)]
    for line in sys.stdin.buffer:
        if (fork := os.fork()) == 0:
            try:
                signal.setitimer(signal.ITIMER_PROF, MAX_CPU_S)
                _respond(report_of(msgspec.json.decode(line, type=PlanRequest | ScenarioRequest)))
                os._exit(0)
            except BaseException:  # noqa: BLE001 - a fork must not return
                traceback.print_exc(limit=sys.maxsize)
                os._exit(1)
        if status := os.waitpid(fork, 0)[1]:
            _respond(Report({"the simulation crashes or spins": f"exit status {os.waitstatus_to_exitcode(status)}"}))
    os._exit(0)


def _respond(report):
    sys.stdout.buffer.write(msgspec.json.encode(report) + b"\n")
    sys.stdout.buffer.flush()


def _refuse_sockets(event, _arguments):
    if event == "socket.__new__":
        raise AssertionError("a socket has leaked into the simulation")


if __name__ == "__main__":
    serve()
