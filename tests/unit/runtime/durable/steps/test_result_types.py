"""A replayed result behaves like the original, or the job gets a warning that names the field."""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta, timezone, tzinfo
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel

from tests.unit.runtime.durable.steps.scripts import (
    ACTOR,
    calls,
    paid,
    script,
    signalled,
    warnings_of,
    why_blocked,
)
from zmqagents import step, wait_for_signal

BERLIN = ZoneInfo("Europe/Berlin")
NINE = datetime(2027, 3, 24, 9, tzinfo=BERLIN)


class Booking(BaseModel):
    at: datetime


@dataclass
class Row:
    value: Any = None
    status: int = 200
    price: float = 1


class Pair(NamedTuple):
    first: Booking


class Settings(dict):
    pass


class Text(str):
    __slots__ = ()


class LibraryZone(tzinfo):
    def utcoffset(self, moment):
        return moment and timedelta(hours=1)


FOREIGN = NINE.replace(tzinfo=LibraryZone())


def replayed(host, value):
    async def loading(_):
        loaded = await step("load", lambda: value)
        await wait_for_signal("go")
        await step("pay", paid, "pay")
        return loaded

    return signalled(host, loading)


@pytest.mark.parametrize(
    "value",
    [
        NINE,
        datetime(2027, 10, 31, 2, 30, fold=1, tzinfo=BERLIN),
        time(9, tzinfo=BERLIN),
        {NINE},
        {NINE: 1},
        Booking(at=NINE),
        Pair(Booking(at=NINE)),
        Row({NINE: 1}, price=1.5),
        Counter(tea=5),
        defaultdict(list, paid=[1]),
        OrderedDict(a=1),
        deque([1], maxlen=3),
        bytearray(b"a"),
    ],
    ids=repr,
)
async def test_nested_value_is_replayed_as_it_was(host, value):
    job = await replayed(host, nested := {"rows": [(value, 1)]})
    assert (await job.result(), await warnings_of(job)) == (repr(nested), ())
    assert repr((await job.steps())[0].result) == repr(nested)


@pytest.mark.parametrize(
    ("value", "loss"),
    [
        (FOREIGN, "time zone of result"),
        (Pair(Booking(at=FOREIGN)), "time zone of result[0].at"),
        (Row({FOREIGN: 1}), "time zone of a key of result.value"),
        (defaultdict(lambda: 1), "class defaultdict of result"),
        ([Settings(a=1)], "class Settings of result[0]"),
    ],
)
async def test_replay_is_blocked_at_what_could_not_be_stored(host, value, loss):
    assert f"step 'load' would be replayed without the {loss}." in await why_blocked(await replayed(host, value))


async def test_value_that_behaves_the_same_gives_no_warning(host):
    zones = [None, UTC, ZoneInfo("UTC"), timezone(timedelta(hours=2))]
    job = await replayed(
        host, [Row(Text("a")), Row({1.5, (1, 2)}), *(Booking(at=NINE.replace(tzinfo=z)) for z in zones)]
    )
    await job.result()
    assert await warnings_of(job) == ()


async def test_only_a_job_that_gets_the_poorer_copy_is_blocked(host):
    async def direct(_):
        return (await step("load", Booking, at=FOREIGN)).at.tzinfo is FOREIGN.tzinfo

    assert await (await host.submit(script(direct), ACTOR)).result() == "True"
    assert "time zone" in await why_blocked(await replayed(host, Booking(at=FOREIGN)))
    assert calls["pay"] == 0
