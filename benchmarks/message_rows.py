"""The workloads with messages such as applications send. ``peers/messages.py`` builds them."""

from __future__ import annotations

from functools import partial

from .measures import Sample
from .results import Better, Goal
from .row import Row
from .stages import Stage

OWN, AUTOGEN = "messages", "autogen-messages"
IN_FLIGHT = 16

TITLES = {
    "chat": "a chat of 50 messages",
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


def _autogen_row(row_name: str, name: str, *, must: float, aim: float) -> Row:
    return Row(
        row_name,
        f"CPU of a call with {TITLES[name]}, {IN_FLIGHT} in flight",
        "ms",
        Better.LESS,
        (OWN, AUTOGEN),
        partial(cpu_of_messages, name, "call", IN_FLIGHT),
        partial(check, name, "call"),
        goals=(Goal(OWN, AUTOGEN, must, aim),),
    )


MESSAGE_ROWS = (
    _autogen_row("chat-calls", "chat", must=1.1, aim=0.8),
    _autogen_row("embedding-calls", "vectors", must=0.5, aim=0.33),
)
