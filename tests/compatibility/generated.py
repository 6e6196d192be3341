"""Prints the payloads, decoded values and identities of so many generated messages, which are the same in each run."""

import datetime as dt
import enum
import json
import logging
import math
import os
import sys
from collections import OrderedDict, deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from functools import cache
from pathlib import PurePosixPath
from random import Random
from typing import Any, Literal
from uuid import UUID

import numpy as np
import sqlmodel
from autogen_core import FunctionCall, models
from pydantic import BaseModel, Field, RootModel, SecretStr, field_serializer

from tests.support.descriptions import described
from zmqagents import CborSerializer, MsgpackSerializer, SerializationError, __version__
from zmqagents.runtime.serialization import sameness
from zmqagents.runtime.serialization.content_types import JSON, TAGGED_JSON
from zmqagents.runtime.serialization.registry import PayloadRegistry

random = Random(0)


class Color(enum.Enum):
    RED = "red"


class Moment(dt.datetime):
    pass


class Stock(sqlmodel.SQLModel, table=True):
    id: int = sqlmodel.Field(primary_key=True)
    price: Decimal


class Part(BaseModel):
    size: int = 0
    weight: float = 1
    names: dict[str, str] = {}
    hidden: Any = Field(0, exclude=True)


class Lock(Part):
    code: SecretStr


class Link(BaseModel):
    part: Part
    after: Any = None

    @field_serializer("after")
    def cut(self, _):
        return None


class Parts(RootModel[list[Part | int]]):
    pass


class Chat(BaseModel):
    messages: list[models.LLMMessage]


class Index(BaseModel, extra="allow"):
    data: dict[str, Any]
    vectors: list[list[float]]


class Order(BaseModel, extra="allow"):
    data: Any = None
    floats: tuple[float, ...] = ()
    parts: list[Part] = []
    either: Part | Stock | None = None
    choice: int | float | str | list[int] | list[str] | dict[str, Any] | None = None
    keyed: list[Literal[1] | dt.date | str | Part] = []
    amounts: list[Decimal | Any] = []
    labels: set[str] = set()
    note: str = ""


@dataclass
class Box:
    data: Any
    floats: list[float]
    texts: list[str]
    numbers: Sequence[int | None]
    choice: bool | float | Part | tuple[int, str]
    labels: set[str] = field(default_factory=set)
    note: str = ""


def one_of(*choices):
    return random.choice(choices)


def some(make):
    return [make() for _ in range(random.randrange(4))]


def some_of(**fields):
    share = one_of(0.3, 0.7, 1)
    return {name: item for name, item in fields.items() if random.random() < share}


def number():
    if random.random() < 0.8:
        return random.random()
    return one_of(1, 2.0, -0.0, 1e308, 1e-7, 2**70, math.inf, math.nan, np.float64(1))


def leaf():
    if random.random() < 0.7:
        return one_of("é'\"%b", "", 7, True, None, number())
    zone = one_of(None, *(dt.timezone(dt.timedelta(seconds=offset_s)) for offset_s in (0, -19_800, 61)))
    time = (one_of(1, 2026), 3, 4, 5, 6, 7, one_of(0, 123, 1_000))
    moment = one_of(dt.datetime, dt.datetime, Moment)(*time, tzinfo=zone)
    decimal = Decimal(one_of("1.50", "1E+30", "-0", "NaN", "-Infinity", "1e-9", "0." + "3" * 40))
    standard = one_of(moment, moment, moment.date(), decimal, UUID(int=random.getrandbits(128)))
    other = one_of(b"\xff", Color.RED, "\ud800", dt.timedelta(3), {1, 2}, PurePosixPath("a"), deque([1]), range(2))
    return one_of(standard, standard, other, {"x", "y"}, part())


def value(depth):
    kind = one_of("list", "list", "dict", "dict", "deep", "floats", "message", "leaf") if depth else "leaf"
    if kind == "list":
        return one_of(list, list, list, tuple)(some(lambda: value(depth - 1)))
    if kind == "dict":
        return one_of(dict, dict, dict, OrderedDict)(some(lambda: (one_of(*"abcdef", "", 1), value(depth - 1))))
    if kind == "deep":
        return [{"a": [[{"b": [leaf()]}]]}]
    if kind == "floats":
        return [*some(number), leaf()]
    return message(depth - 1) if kind == "message" else leaf()


def part():
    fields = some_of(size=1, weight=number(), names={one_of(*"abcdefg", "\ud800"): "b"}, hidden={"x", "y"})
    return Lock(code="1234", **fields) if random.random() < 0.2 else Part(**fields)


def chat_message():
    result = models.FunctionExecutionResult(content="found", name="find", call_id="1", **some_of(is_error=False))
    return one_of(
        models.SystemMessage(content="Help", **some_of(type="SystemMessage")),
        models.UserMessage(content=one_of("Where?", ["Where", "?"]), source="user"),
        models.AssistantMessage(content=one_of("Here", [FunctionCall("1", "{}", "find")]), source="shop"),
        models.FunctionExecutionResultMessage(content=[result]),
    )


def order(depth):
    fields = some_of(
        data=value(depth),
        floats=some(number),
        parts=some(part),
        either=one_of(None, part(), Stock(id=1, price=Decimal(2))),
        choice=one_of(1, number(), "a", [1], ["a"], [], {"a": leaf()}, None),
        keyed=some(lambda: one_of(1, "b", dt.date(2026, 1, 2), part())),
        amounts=some(lambda: one_of(0, "1", None, Decimal(1))),
        labels=set(some(lambda: one_of(*"abcdef"))),
        note="",
        extra=value(depth),
    )
    return Order(**fields)


def box(depth):
    texts = some(lambda: leaf() if random.random() < 0.05 else one_of("a", "b", UUID(int=1)))
    numbers = one_of([1, None], (1,), [], (), {1}, [np.int64(1)])
    choice = one_of(True, number(), part(), (1, "a"))
    return Box(value(depth), some(number), texts, numbers, choice, set(some(lambda: one_of(*"abcdef"))))


def message(depth):
    make = one_of(
        lambda: order(depth),
        lambda: box(depth),
        lambda: Index(data={"a": value(depth)}, vectors=some(lambda: some(number)), **some_of(extra=leaf())),
        lambda: Chat(messages=some(chat_message)),
        lambda: one_of(part(), Parts([1, *some(part)]), Link(part=part())),
        lambda: [value(depth), one_of({"a", "b"}, None)],
    )
    return make()


def through_json(sent, payloads, accepted):
    name, content_type, encoded = payloads.encode(sent, {"*": accepted})
    payload = name, content_type, bytes(encoded)
    yield payload
    yield list(sameness.earlier_forms(sent, payload, payloads)) if len(accepted) > 1 else None
    # The second is from a sender whose class lacks that field.
    for received in dict.fromkeys([payload, (name, content_type, payload[2].replace(b',"note":""', b""))]):
        decoded = payloads.decode(*received)
        yield described(decoded)
        yield sameness.forms_of(decoded, payloads, received)


@cache
def serializer_of(kind, cls):
    return kind(cls)


def through_binary(sent, kind):
    serializer = serializer_of(kind, type(sent))
    payload = serializer.serialize(sent)
    yield payload
    yield described(serializer.deserialize(payload))


def until_refusal(steps):
    texts = []
    try:
        texts.extend(map(ascii, steps))
    except SerializationError as error:
        texts.append(ascii(error))
    return texts


def observe(sent, payloads):
    try:
        _, content_type, payload = payloads.encode(sent, {})
    except SerializationError as error:
        return {"kinds": ["refused"], "error": ascii(error)}
    _, forms = sameness.forms_of(sent, payloads)
    kinds = ["plain"] if content_type == JSON else sorted(json.loads(payload).keys() & {"types", "unset"})
    if len(forms) > 1:
        kinds.append("sorted")
    seen = {"kinds": kinds, "forms": ascii(forms), "repr": sameness.sorted_repr(sent)}
    for accepted in ([JSON, TAGGED_JSON], [JSON], [TAGGED_JSON]):
        seen[" or ".join(accepted)] = until_refusal(through_json(sent, payloads, accepted))
    if not isinstance(sent, list):
        for kind in (MsgpackSerializer, CborSerializer):
            seen[kind.__name__] = until_refusal(through_binary(sent, kind))
    return seen


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    del os.environ["PYTHONHASHSEED"]  # it has taken effect, and would keep `sorted_repr` from sorting
    registry = PayloadRegistry()
    observed = [observe(message(2), registry) for _ in range(int(sys.argv[1]))]
    json.dump({"version": __version__, "messages": observed}, sys.stdout)
