"""The plan of tools/chaos, and its audit: each guarantee that it checks can be violated, and is excused by a death."""

from __future__ import annotations

import asyncio
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from tests.support.processes import programs
from tools.chaos_program.audit import audit
from tools.chaos_program.journal import Entry, read
from tools.chaos_program.main import kinds_in
from tools.chaos_program.plan import BRANCHES, BRIEF_S, Fault, Kind, make_plan
from tools.chaos_program.site import ChaosError, Site

_CLOCK = count()


def entry(what: str, by: str = "branch-1.1", **facts: Any) -> Entry:
    """One fact, a tenth of a second after the one before."""
    return {"at": next(_CLOCK) / 10, "what": what, "by": by, **facts}


def booked(number: int, *, life: str = "a", order: str = "", by: str = "branch-1.1", balance: int = 0) -> Entry:
    order = order or f"order-{next(_CLOCK)}"
    facts = {"account": "7", "step": "transfer", "order": order, "amount": 0, "balance": balance}
    return entry("booked", by, life=life, entries=number, **facts)


def call(outcome: str, order: str = "one", timeout_s: float | None = None) -> list[Entry]:
    asked = entry("asked", "teller-1.1", order=order, account="7", timeout_s=timeout_s)
    return [asked, entry("ended", "teller-1.1", order=order, outcome=outcome)]


def published(number: int, by: str = "teller-1.1") -> Entry:
    return entry("published", by, sheet=0, number=number)


def heard(number: int, by: str = "branch-1.1") -> Entry:
    return entry("heard", by, sheet=0, publisher="teller-1.1", number=number)


def killed() -> Entry:
    return entry("fault", "conductor", kind="kill", branch="branch-1", seconds=1.0)


def reset(lasted_s: float) -> list[Entry]:
    begun = entry("fault", "conductor", kind="reset", branch="branch-1", seconds=0.05)
    return [begun, entry("over", "conductor", kind="reset", branch="branch-1") | {"at": begun["at"] + lasted_s}]


def left() -> Entry:
    return entry("left", "teller-1.1")


def test_clean_journal_passes_the_audit() -> None:
    entries = [booked(1, order="one"), booked(2), *call("answered"), published(1), heard(1), left()]
    assert audit(entries).broken == []


@pytest.mark.parametrize(
    ("entries", "text"),
    [
        ([booked(1), booked(1, life="b")], "lost its state"),
        ([booked(1), booked(3)], "has a gap"),
        ([booked(1), booked(2), booked(2)], "has a gap"),
        ([booked(1), booked(2, balance=5)], "has a gap"),
        ([booked(1), killed(), booked(1, life="b"), booked(2), booked(2, life="b")], "was active twice"),
        ([booked(1, order="one"), booked(2, order="one")], "ran 2 times"),
        ([published(1), left()], "were lost"),
        ([published(1), heard(1), heard(1, "branch-2.1"), left()], "was heard 2 times"),
        ([published(1), heard(1), killed(), heard(1), left()], "was heard 2 times"),
        ([published(1), published(2), heard(2), heard(1), left()], "after 2"),
        ([entry("asked", order="one", timeout_s=None)], "ended 0 times"),
        ([booked(1, order="one"), *call("PeerLost")], "ended with PeerLost"),
        ([booked(1, order="one"), *reset(0.1), *call("PeerLost")], "ended with PeerLost"),
        ([booked(1, order="one"), *call("CancelledError")], "ended with CancelledError"),
        ([booked(1, order="one"), *call("CallTimeoutError")], "ended with CallTimeoutError"),
        ([killed(), booked(1, order="one"), *call("UndeliverableException")], "certainly had not"),
        (call("answered"), "never ran"),
    ],
)
def test_violated_guarantee_is_reported(entries: list[Entry], text: str) -> None:
    [broken, *_] = audit(entries).broken
    assert text in broken


@pytest.mark.parametrize(
    "entries",
    [
        [booked(1), killed(), booked(1, life="b")],
        [booked(1, order="one"), killed(), *call("PeerLost")],
        [booked(1, order="one"), *reset(1.0), *call("PeerLost")],
        [published(1), heard(1), killed(), heard(1, "branch-2.1"), left()],
        [booked(1, order="one"), *call("CallTimeoutError", timeout_s=1.0)],
    ],
)
def test_death_or_deadline_excuses_the_resulting_losses(entries: list[Entry]) -> None:
    assert audit(entries).broken == []


def test_faults_that_were_ended_late_are_counted() -> None:
    assert audit([*reset(0.1), *reset(1.0)]).late == 1


def test_same_seed_gives_the_same_plan_and_another_seed_another_one() -> None:
    one, same, other = (make_plan(seed, 300.0, list(Kind), gentle=False) for seed in (1, 1, 2))
    assert one == same != other
    assert {fault.kind for fault in one} == set(Kind)
    assert {fault.branch for fault in one} == set(BRANCHES)


def test_gentle_plan_kills_nobody_and_cuts_briefly() -> None:
    plan = make_plan(1, 300.0, list(Kind), gentle=True)
    assert Kind.KILL not in {fault.kind for fault in plan}
    assert all(fault.seconds <= BRIEF_S for fault in plan if fault.kind in (Kind.CUT, Kind.FREEZE))


def test_unknown_fault_is_refused_with_the_valid_names() -> None:
    with pytest.raises(Exception, match="write some of kill, term, freeze"):
        kinds_in("kill,boredom")


async def test_network_between_two_hosts_is_cut_once_at_a_time(tmp_path: Path) -> None:
    changes: list[str] = []

    class Network:
        """Notes what is done to it."""

        def separate(self, _one: str, _other: str) -> None:
            changes.append("cut")

        def join(self, _one: str, _other: str) -> None:
            changes.append("healed")

    site = Site(tmp_path, "chaos", Network())  # type: ignore[arg-type]
    site.branches = dict.fromkeys(BRANCHES)  # type: ignore[assignment]
    pairs = [("branch-1", "branch-2"), ("branch-2", "branch-1")]
    await asyncio.gather(*(site.befall(Fault(0.0, Kind.CUT, one, 0.01, other)) for one, other in pairs))
    assert changes == ["cut", "healed", "cut", "healed"]
    assert [told["what"] for told in read(tmp_path)] == ["fault", "over", "fault", "over"]  # waiting makes none late


async def test_branch_that_exited_by_itself_is_reported_with_its_last_output(tmp_path: Path) -> None:
    site = Site(tmp_path, "chaos", None)
    async with programs() as launch:
        branch = site.branches["branch-1"] = await launch("no_such_program")
        await branch.exit_code()
        with pytest.raises(ChaosError, match=r"ended by itself with 1(.|\n)*No module named"):
            await site.befall(Fault(0.0, Kind.FREEZE, "branch-1", 0.01))
