"""The workloads with messages such as applications send. ``peers/messages.py`` builds them."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from .contenders import BASELINE
from .measures import Sample
from .results import Better, Goal
from .row import Row
from .stages import Stage

OWN, STORED, AUTOGEN = "messages", "messages-stored", "autogen-messages"
IN_FLIGHT = 16
BRIEF_SHARE = 0.1  # of `--seconds`, for the many measurements that don't concern AutoGen

_WAYS = {"call": "a call", "id": "a persisted call that has an id", "job": "a job"}
_MESSAGES = {
    "chat": "a chat of 50 messages",
    "dataclasses": "1,000 dataclasses",
    "models": "1,000 models",
    "models-set": "1,000 models and a set",
    "models-unset": "1,000 models with an unset field",
    "vectors": "10 embeddings",
    "vectors-decimal": "10 embeddings and a Decimal",
    "vectors-date": "10 embeddings with a date in their metadata",
    "dict": "a dictionary of 1,000 records",
    "dict-date": "a dictionary of 1,000 records and a date",
    "rows": "200 rows of SQLModel",
    "photo": "a photo",
}
_VARIANTS = {
    "dict-tuple": "a dictionary of 1,000 records and a tuple",
    "models-date": "1,000 models and a date in a dictionary",
}


async def check(names: Sequence[str], ways: Sequence[str], stage: Stage, _seconds: float) -> None:
    """Check that the messages arrive equal, which also builds them and their codecs."""
    for name in names:
        for way in ways:
            await stage.caller.ask("check_message", name=name, way=way)


async def _cpu_ms(stage: Stage, name: str, way: str, seconds: float, in_flight: int = 1) -> float:
    before_s = await stage.cpu_s()
    got = await stage.caller.ask("send_messages", name=name, way=way, in_flight=in_flight, seconds=seconds)
    return float((await stage.cpu_s() - before_s) / got["calls"] * 1e3)


async def cpu_of_calls(name: str, stage: Stage, seconds: float) -> Sample:
    """Milliseconds of CPU time in all processes for each of concurrent calls."""
    return Sample(await _cpu_ms(stage, name, "call", seconds, IN_FLIGHT), {})


async def cpu_of_message(name: str, way: str, stage: Stage, seconds: float) -> Sample:
    """Milliseconds of CPU time in all processes for each of sequential messages."""
    return Sample(await _cpu_ms(stage, name, way, seconds * BRIEF_SHARE), {})


async def cost_of_value(name: str, without: str, ways: Sequence[str], stage: Stage, seconds: float) -> Sample:
    """The CPU time of a message over that of the one ``without`` a certain value, in the worst of the ways."""
    ratios = {}
    for way in ways:
        with_ms = await _cpu_ms(stage, name, way, seconds * BRIEF_SHARE)
        without_ms = await _cpu_ms(stage, without, way, seconds * BRIEF_SHARE)
        ratios[way] = with_ms / without_ms
    return Sample(max(ratios.values()), ratios)


def _autogen_row(row_name: str, name: str, *, must: float, aim: float) -> Row:
    return Row(
        row_name,
        f"CPU of a call with {_MESSAGES[name]}, {IN_FLIGHT} in flight",
        "ms",
        Better.LESS,
        (OWN, AUTOGEN),
        partial(cpu_of_calls, name),
        partial(check, [name], ["call"]),
        goals=(Goal(OWN, AUTOGEN, must, aim),),
    )


def _value_row(name: str, without: str, ways: Sequence[str] = tuple(_WAYS), must: float = 1.7, aim: float = 1.1) -> Row:
    return Row(
        name,
        f"CPU of {(_MESSAGES | _VARIANTS)[name]}",
        "x that without it",
        Better.LESS,
        (STORED,),
        partial(cost_of_value, name, without, ways),
        partial(check, [name, without], ways),
        goals=(Goal(STORED, "", must, aim),),
        needs_warming=False,
    )


def _release_row(name: str, way: str) -> Row:
    return Row(
        f"{way}-with-{name}",
        f"CPU of {_WAYS[way]}, with {_MESSAGES[name]}, beside release {BASELINE}",
        "ms",
        Better.LESS,
        (STORED, f"{STORED}-{BASELINE}"),
        partial(cpu_of_message, name, way),
        partial(check, [name], [way]),
        goals=(Goal(STORED, f"{STORED}-{BASELINE}", must=1.1, aim=1),),
        needs_warming=False,
    )


MESSAGE_ROWS = (
    _autogen_row("chat-calls", "chat", must=1.1, aim=0.8),
    _autogen_row("embedding-calls", "vectors", must=0.5, aim=0.33),
    _value_row("vectors-decimal", "vectors"),
    _value_row("vectors-date", "vectors"),
    _value_row("dict-date", "dict"),
    _value_row("dict-tuple", "dict"),
    _value_row("models-date", "models", must=3.5),
    _value_row("models-set", "models", ["id"], must=3, aim=1.5),
    *(_release_row(name, way) for name in _MESSAGES for way in _WAYS),
)
