"""One deployment under load: its events, what each has cost, and the verdict."""

from __future__ import annotations

import json
import subprocess
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

from tools.deploy_test_program.commands import DeployError
from tools.deploy_test_program.site import Event, Site

WARM_UP_S = 5.0
AFTERMATH_S = 3.0  # what fails just after an event still counts for it
SHOWN = 10  # failures and findings of each event

# An engine may not notice that the kernel has killed a worker, because its runner lives on. For cgroups v2 and v1:
READ_MEMORY = (
    "cd /sys/fs/cgroup; cat memory.peak memory/memory.max_usage_in_bytes memory.events memory/memory.oom_control"
    " 2>/dev/null; true"
)


@dataclass
class Outcome:
    """The counts of one event; see ``Counts`` in inside/counting.py."""

    event: str
    is_planned: bool
    seconds: float
    killed_for_memory: list[str]
    requests: int
    accepted: int
    resumed: int
    failures: list[str]
    crashed: list[str]
    """The workers that have ended without draining, other than those that the test has killed."""
    lost: list[str] = field(default_factory=list)

    @property
    def has_passed(self) -> bool:
        """An event during which no work was accepted has shown nothing."""
        is_harmed = self.lost or self.killed_for_memory or self.crashed or (self.is_planned and self.failures)
        return self.accepted > 0 and not is_harmed


class Trial:
    """Its methods raise DeployError."""

    def __init__(self, site: Site, load: subprocess.Popen[str]) -> None:
        self._site = site
        self._load = load
        self._outcomes: list[Outcome] = []
        self._peaks_mib: Counter[str] = Counter()
        self._reported_kills: set[str] = set()

    def run(self, repeat: int) -> bool:
        """Let the events happen, print their counts, and return whether all have passed."""
        self._ask(do="ping")
        warm_up = Event("no change", lambda: time.sleep(WARM_UP_S))
        events = [(one, True) for one in [warm_up, *repeat * self._site.planned()]]
        events += [(one, False) for one in self._site.unplanned(self._ask)]
        lost: list[list[str]] = []
        for number, (event, is_planned) in enumerate(events, 1):
            begun_s = time.monotonic()
            event.happen()
            time.sleep(AFTERMATH_S)
            kills = self._new_kills_for_memory()
            counts = self._ask(do="next" if number < len(events) else "finish")
            lost = counts.pop("lost", [])
            outcome = Outcome(event.name, is_planned, time.monotonic() - begun_s, kills, **counts)
            self._outcomes.append(outcome)
            print(f"  {event.name}: {len(outcome.failures)} of {outcome.requests} requests failed", flush=True)
            for failure in outcome.failures[: SHOWN if is_planned else 1]:
                print(f"    {failure}", flush=True)
        for outcome, findings in zip(self._outcomes, lost, strict=True):
            outcome.lost = findings
        peaks = ", ".join(f"{role} {mib}" for role, mib in sorted(self._peaks_mib.items()))
        print("", *report(self._outcomes), f"Peak MiB, with cached files: {peaks or 'unknown'}", sep="\n", flush=True)
        return all(outcome.has_passed for outcome in self._outcomes)

    def _ask(self, **order: str) -> dict[str, Any]:
        line = ""
        if self._load.stdin and self._load.stdout:
            with suppress(BrokenPipeError):
                print(json.dumps(order), file=self._load.stdin, flush=True)
                line = self._load.stdout.readline()
        if not line:
            raise DeployError("the load has ended; its error is above")
        return dict(json.loads(line))

    def _new_kills_for_memory(self) -> list[str]:
        for container, role in self._site.containers().items():
            for line in self._site.execute(container, "sh", "-c", READ_MEMORY).splitlines():
                name, _, number = line.rpartition(" ")
                if not name:
                    self._peaks_mib[role] = max(self._peaks_mib[role], int(number) >> 20)
                elif name == "oom_kill" and int(number):
                    self._site.killed_for_memory.add(container)
        new = self._site.killed_for_memory - self._reported_kills
        self._reported_kills |= new
        return sorted(new)


def report(outcomes: Sequence[Outcome]) -> Iterator[str]:
    """Yield the lines of a table, and then the details of what has gone wrong besides failed requests."""
    row = "{:22} {:>7} {:>7} {:>8} {:>6} {:>7} {:>8} {:>4} {:>13}  {}"
    headings = "seconds", "requests", "failed", "resumed", "accepted", "lost", "out of memory"
    yield row.format("event", "planned", *headings, "verdict")
    for one in outcomes:
        counts = one.requests, len(one.failures), one.resumed, one.accepted, len(one.lost), len(one.killed_for_memory)
        verdict = "passed" if one.has_passed else "FAILED"
        yield row.format(one.event, "yes" if one.is_planned else "no", round(one.seconds), *counts, verdict)
    for one in outcomes:
        details = {
            "lost": one.lost,
            "out of memory": one.killed_for_memory,
            "crashed": one.crashed,
        }
        yield from (f"{one.event}, {kind}: {line}" for kind, lines in details.items() for line in lines[:SHOWN])


@contextmanager
def trial_on(site: Site) -> Iterator[Trial]:
    """Start the load, which ends with the block."""
    with subprocess.Popen(site.load_command(), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as load:
        try:
            yield Trial(site, load)
        finally:
            load.kill()
