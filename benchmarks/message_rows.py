"""The workloads with messages such as applications send. ``peers/messages.py`` builds them."""

from __future__ import annotations

from functools import partial

from .measures import Sample, cpu_of_events
from .results import Better, Goal
from .row import Row
from .stages import Stage

OWN, PLAIN, AUTOGEN = "messages", "messages-plain", "autogen-messages"
IN_FLIGHT = 16
EVENTS_PER_BATCH = 100

TITLES = {
    "chat": "a chat of 50 messages",
    "long-chat": "a chat of 400 messages",
    "invoices": "100 nested models",
    "dataclasses": "1,000 dataclasses",
    "models": "1,000 models",
    "vectors": "10 embeddings",
}


async def check(name: str, way: str, stage: Stage, _seconds: float) -> None:
    """Check that the message arrives equal, which also builds it and its codec."""
    await stage.caller.ask("check_message", name=name, way=way)


async def cpu_of_messages(name: str, way: str, in_flight: int, stage: Stage, seconds: float) -> Sample:
    """Milliseconds of CPU time in all processes for each message. ``way`` is "call" or "job"."""
    before_s = await stage.cpu_s()
    got = await stage.caller.ask("send_messages", name=name, way=way, in_flight=in_flight, seconds=seconds)
    return Sample((await stage.cpu_s() - before_s) / got["calls"] * 1e3, {})


async def _cpu_of_chat_events(stage: Stage, seconds: float) -> Sample:
    """Milliseconds of CPU time in all processes for each event."""
    sample = await cpu_of_events(stage, seconds, EVENTS_PER_BATCH, IN_FLIGHT)
    return Sample(sample.value / 1e3, {})


def _goals_beside_autogen(*, must: float, aim: float) -> tuple[Goal, ...]:
    """AutoGen's gRPC runtime doesn't encrypt, so only zmqagents without a key has a bound."""
    return Goal(PLAIN, AUTOGEN, must, aim), Goal(OWN, AUTOGEN, aim=aim)


def _call_row(row_name: str, name: str, contenders: tuple[str, ...], goals: tuple[Goal, ...]) -> Row:
    return Row(
        row_name,
        f"CPU of a call with {TITLES[name]}, {IN_FLIGHT} in flight",
        "ms",
        Better.LESS,
        contenders,
        partial(cpu_of_messages, name, "call", IN_FLIGHT),
        partial(check, name, "call"),
        goals=goals,
    )


def _autogen_row(row_name: str, name: str, *, must: float, aim: float) -> Row:
    return _call_row(row_name, name, (PLAIN, OWN, AUTOGEN), _goals_beside_autogen(must=must, aim=aim))


def _format_row(row_name: str, contender: str) -> Row:
    return _call_row(row_name, "dataclasses", (contender, OWN), (Goal(contender, OWN, must=2, aim=1),))


MESSAGE_ROWS = (
    _autogen_row("chat-calls", "chat", must=0.5, aim=0.3),
    _autogen_row("long-chat-calls", "long-chat", must=0.7, aim=0.45),
    _autogen_row("nested-calls", "invoices", must=1, aim=0.5),
    _autogen_row("embedding-calls", "vectors", must=0.5, aim=0.33),
    Row(
        "chat-events",
        f"CPU of an event with {TITLES['chat']}, for ten agent types in one other process",
        "ms",
        Better.LESS,
        (PLAIN, OWN, AUTOGEN),
        _cpu_of_chat_events,
        goals=_goals_beside_autogen(must=0.8, aim=0.5),
    ),
    _format_row("msgpack-calls", "messages-msgpack"),
    _format_row("cbor-calls", "messages-cbor"),
)
