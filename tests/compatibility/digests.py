"""Prints each kind of stored identity, for values with sets or rows. Every interpreter must print the same."""

import asyncio
import collections
import dataclasses
import datetime
import enum
import os
import sys
import types
import typing

import pydantic
from google.protobuf.struct_pb2 import Struct

from zmqagents.runtime.durable.replay.digests import digest_of_message, digest_of_value
from zmqagents.runtime.durable.store.storage import Codec
from zmqagents.runtime.serialization.exceptions import ExceptionRegistry
from zmqagents.runtime.serialization.registry import PayloadRegistry
from zmqagents.runtime.serialization.sameness import forms_of

WORDS = set("abcdefgh")
Color = enum.Enum("Color", sorted(WORDS))


@dataclasses.dataclass(frozen=True)
class Item:
    name: typing.Any


@dataclasses.dataclass
class Tagged:
    tags: set[str]


class Grant(pydantic.BaseModel):
    roles: set[str] = pydantic.Field(serialization_alias="Roles")


class Pair(typing.NamedTuple):
    tags: set[str]


VALUES = {
    "strings": (set[str], WORDS),
    "enums": (set[Color], set(Color)),
    "dataclasses": (frozenset[Item], frozenset(map(Item, WORDS))),
    "dates": (set[datetime.date], {datetime.date(2026, 5, day) for day in range(1, 9)}),
    "undeclared": (typing.Any, {"in": [WORDS]}),
    "in an undeclared dataclass": (typing.Any, Tagged(WORDS)),
    "in a model": (Grant, Grant(roles=WORDS)),
    "in a named tuple": (Pair, Pair(WORDS)),
    "optional": (list[set[str]] | None, [WORDS]),
    "by number": (dict[int, set[str]], {1: WORDS}),
}


def of_messages():
    messages = {"dict": {"in": WORDS}, "list": [WORDS], "map": Struct()}
    messages["map"].update(dict.fromkeys(WORDS, True))
    for name, (kind, value) in VALUES.items():
        messages[f"dataclass, {name}"] = dataclasses.make_dataclass("Data", [("value", kind)])(value)
        messages[f"model, {name}"] = pydantic.create_model("Model", value=(kind, ...))(value=value)
    for name, message in messages.items():
        yield f"call: {name}", forms_of(message, PayloadRegistry())[1][0]
        yield f"step: {name}", digest_of_value(message)
    codec = Codec(PayloadRegistry(), ExceptionRegistry(), 1 << 20)
    yield "child with an opaque value", digest_of_message([WORDS, pydantic.SecretStr("key")], codec)


def of_rows():
    from sqlmodel import Session, create_engine, select

    from tests.support.rows import Member

    engine, payloads = create_engine("sqlite://"), PayloadRegistry()
    Member.metadata.create_all(engine)
    with Session(engine) as session:
        session.add(Member(id=7, credit=20))
        session.commit()
    with Session(engine) as session:
        loaded = session.exec(select(Member)).one()
    engine.dispose()
    # The order of a loaded row's fields is random. With only two, that would not show in every run.
    reordered = Member(id=7, credit=20)
    vars(reordered)["id"] = vars(reordered).pop("id")
    rows = loaded, reordered, Member(id=7, credit=20), payloads.decode(*payloads.encode(loaded, {}))
    declared = pydantic.create_model("Model", value=(Member | None, None))
    for name, wrap in {
        "bare": lambda row: row,
        "declared": lambda row: declared(value=row),
        "undeclared": Item,
    }.items():
        [form] = {forms_of(wrap(row), payloads)[1][0] for row in rows}
        assert form != forms_of(wrap(Member(id=7, credit=21)), payloads)[1][0]
        yield f"row: {name}", form


def of_adapters():
    from autogen_agentchat.messages import StructuredMessage

    from zmqagents.agent_framework.effects import _digests_of
    from zmqagents.agentchat.wire import ChatTask
    from zmqagents.conversations.replay import deps, large_changes
    from zmqagents.conversations.replay.values import Packed, in_fixed_order
    from zmqagents.conversations.turn import digest_of
    from zmqagents.openai_agents import runs

    async def name_of(name, *_arguments, **_options):
        return name

    run = types.SimpleNamespace(step=name_of)
    values = {name: value for name, (_, value) in VALUES.items()}
    values["in a defaultdict"] = collections.defaultdict(set, a=WORDS)
    for name, value in values.items():
        yield f"key of a step, state or turn: {name}", digest_of({"value": value})
        yield f"guardrail: {name}", asyncio.run(runs.SdkRun.decide(run, "check", [value], None, None))
        yield f"session: {name}", _digests_of(value)
        yield f"deps: {name}", deps._Snapshot.of(value, 0, extended=True).digest()
        yield f"large change: {name}", large_changes._texts_of({"value": Packed(value, extended=True).data})
        yield f"executor: {name}", digest_of(in_fixed_order(Packed([value]).data))
    message = StructuredMessage[Grant](source="ann", content=Grant(roles=WORDS))
    yield "AgentChat's task", ChatTask.of("1", [message], is_job=True).digest


if __name__ == "__main__":
    del os.environ["PYTHONHASHSEED"]  # it stands for a random one
    for line in {"messages": of_messages, "rows": of_rows, "adapters": of_adapters}[sys.argv[1]]():
        print(*line, sep=" = ")  # noqa: T201
