"""Prints each kind of stored identity, for values with sets. Every interpreter must print the same."""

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
    name: str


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
    for line in {"messages": of_messages, "adapters": of_adapters}[sys.argv[1]]():
        print(*line, sep=" = ")  # noqa: T201
