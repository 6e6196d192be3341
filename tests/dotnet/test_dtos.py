"""Awkward but ordinary C# classes, sent both ways with System.Text.Json, against dataclasses and Pydantic models.

service/Dtos.cs has the C# half of each row. A value arrives equal, or there is an error that names it.
"""

import math
import re
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum, IntFlag
from typing import Literal
from uuid import UUID

import pytest
from autogen_core import MessageContext, RoutedAgent, rpc, type_subscription
from pydantic import ConfigDict, create_model

from tests.dotnet.programs import MARKS
from tests.support.agents import agent
from tests.support.clusters import eventually, within
from zmqagents import JsonSerializer
from zmqagents.errors import SerializationError

pytestmark = MARKS

ID = UUID("00112233-4455-6677-8899-aabbccddeeff")
NOON = datetime(2030, 1, 2, 12, 0, 0, 123456)  # noqa: DTZ001
LONG = Decimal("1234567890.1234567890123")
RATE = Decimal("0.05") / 12  # 30 places, two more than C# has
Status = Enum("Status", {"OPEN": "Open", "IN_PROGRESS": "in_progress"})
Stage = Enum("Stage", {"IN_PROGRESS": "in_progress"})
Level = IntEnum("Level", {"LOW": 1, "HIGH": 2})
Stay = Enum("Stay", ["OPEN", "CHECKED_IN"])  # 1 and 2, as with auto()
Permits = IntFlag("Permits", ["READ", "WRITE"])


@dataclass
class Line:
    name: str
    count: int


@dataclass
class Circle:
    radius: float
    kind: Literal["circle"]  # .NET expects a discriminator first, by default


# Each field has a value, or a type and a value. All of them are optional, so a field that is dropped raises no error.
TABLE = {
    "Names": {"first_name": "Ann", "http_status": "OK", "user_ids": (list[int], [1, 2]), "sha256": "ab"},
    "Renamed": {"e_mail": "ann@example.com", "kind": "gift"},
    "Ignored": {"name": "Ann"},
    "Address": {"address_line_1": "Main Street"},
    "FixedAddress": {"address_line_2": "Floor 3"},
    "NamedAddress": {"address_line_1": "Main Street"},
    "Optionals": {"note": (str, None), "size": 3},
    "Nested": {
        "lines": (list[Line], [Line("tea", 2)]),
        "gift": (Line, None),
        "by_name": (dict[str, list[int]], {"GreenTea": [1]}),
    },
    "Collections": {
        "set": (set[int], {7}),
        "array": (tuple[str, ...], ("a",)),
        "by_id": (dict[int, str], {1: "one"}),
        "grid": (list[list[int]], [[1], []]),
    },
    "Texts": {"unicode": "né 😀", "markup": '<a href="x">\n\\', "empty": "", "letter": "x"},
    "Integers": {"large": -(2**63), "huge": 2**64 - 1, "small": 255},
    "Floats": {"third": 1 / 3, "tiny": 5e-324, "whole": 2.0, "single": 0.1},
    "Unbounded": {"limit": math.inf},
    "NamedInfinity": {"limit": math.inf},
    "Money": {"price": Decimal("19.99")},
    "LongMoney": {"price": LONG},
    "ExactMoney": {"price": LONG},
    "Rate": {"share": RATE},
    "QuotedRate": {"shares": (list[Decimal], [Decimal("1.5E-28")])},
    "Blob": {"data": b"\xfb\xff\x00"},
    "Base64Blob": {"data": b"\xfb\xff\x00"},
    "Identified": {"id": ID, "link": "https://example.com/a?b=c"},
    "Times": {
        "utc": NOON.replace(tzinfo=UTC),
        "naive": NOON,
        "zoned": NOON.replace(tzinfo=timezone(timedelta(hours=5.5))),
        "day": date(2030, 1, 2),
        "hour": time(9, 30),
    },
    "Durations": {"short": timedelta(seconds=1.5), "long": timedelta(days=400), "negative": timedelta(minutes=-90)},
    "Enums": {"first": Status.OPEN, "second": Status.IN_PROGRESS, "level": Level.HIGH},
    "Misspelled": {"stage": Stage.IN_PROGRESS},
    "Counted": {"stay": Stay.OPEN},
    "CountedOptional": {"stay": Stay.OPEN},
    "CountedKeys": {"stays": (dict[Stay, int], {Stay.OPEN: 3})},
    "CountedMember": {"stay": Stay.OPEN},
    "CountedMeal": {"meal": Stay.OPEN},
    "Digits": {"stay": "7"},
    "EnumShapes": {
        "given": Status.IN_PROGRESS,
        "absent": (Status, None),
        "counts": (dict[Status, int], {Status.IN_PROGRESS: 3}),
        "levels": (dict[Level, Level], {Level.LOW: Level.HIGH}),
    },
    "Flagged": {"both": "Cot, View", "neither": 0, "rights": Permits.READ | Permits.WRITE},
    "Drawing": {"figure": Circle(1.5, "circle")},
    "Paired": {"pair": (tuple[int, str], (1, "a"))},
    "Strict": {"name": (str, None)},
    "Point": {"x": 1, "y": 2},
    "Derived": {"name": "tea", "count": 2, "is_gift": True},
    "Entity": {"name": "Ann", "field": 5, "tags": (list[str], ["new"]), "version": 4, "id": ID},
}
CONFIGS = {
    "Base64Blob": ConfigDict(ser_json_bytes="base64", val_json_bytes="base64"),
    "NamedInfinity": ConfigDict(ser_json_inf_nan="strings"),
}
BAD_ENUMS = ["Misspelled", "Counted", "CountedOptional", "CountedKeys", "CountedMember", "CountedMeal", "Digits"]
# The transfers that are not simply right, by class and receiver.
OF_BOTH = {
    (name, receiver): "error" for name in [*BAD_ENUMS, "Paired", "Strict", "Unbounded"] for receiver in ("Python", "C#")
} | {("Rate", "C#"): "error", ("QuotedRate", "C#"): "error"}
EXPECTED = {
    "dataclass": OF_BOTH | {("NamedInfinity", "Python"): "error", ("NamedInfinity", "C#"): "error"},
    "model": OF_BOTH,
}


def sample(kind, name):
    fields = {key: one if isinstance(one, tuple) else (type(one), one) for key, one in TABLE[name].items()}
    optional = {key: annotation | None for key, (annotation, _) in fields.items()}
    if kind == "model":
        cls = create_model(name, __config__=CONFIGS.get(name), **{key: (one, None) for key, one in optional.items()})
    else:
        cls = make_dataclass(name, [(key, one, field(default=None)) for key, one in optional.items()])
    return cls(**{key: value for key, (_, value) in fields.items()})


class Samples(RoutedAgent):
    def __init__(self, samples):
        super().__init__("has a value of each class")
        self.samples = samples

    @rpc(strict=False)
    async def on_name(self, message: str, ctx: MessageContext) -> object:
        return self.samples[message]


@pytest.mark.parametrize("kind", EXPECTED)
async def test_each_value_arrives_equal_or_with_an_error(kind, cluster, start_service):
    samples = {name: sample(kind, name) for name in TABLE}
    python = await cluster.host()
    python.add_message_serializer([JsonSerializer(type(one)) for one in samples.values()])
    await Samples.register(python, "samples", lambda: Samples(samples))
    service = await start_service()

    async def to_python(name):
        try:
            got = await within(python.send_message(name, agent("dtos")))
        except SerializationError as error:
            return f"SerializationException: {error}"
        return "equal" if got == samples[name] else repr(got)

    outcomes = {}
    for name, fields in TABLE.items():
        for receiver, transfer in (("Python", to_python), ("C#", lambda name: service.ask("fetch", name=name))):
            if receiver == "Python" and name.endswith("Rate"):  # C# has no such value to send
                continue
            outcome = await transfer(name)
            first = next(iter(fields))
            if outcome.startswith("SerializationException") and first in outcome.lower():
                outcomes[name, receiver] = "error"
            elif outcome != "equal":
                outcomes[name, receiver] = outcome
    assert outcomes == EXPECTED[kind]

    for name in BAD_ENUMS:
        refusal = await service.ask("fetch", name=name)
        assert re.search(rf"enum (\w+) .*JsonNumberEnumConverter<\1>.*Path: \$\.{next(iter(TABLE[name]))}", refusal)
    assert "1 is not one of Open, CheckedIn" in await service.ask("fetch", name="Counted")


async def test_calls_and_events_from_csharp_arrive_equal_too(cluster, start_service):
    samples = {name: sample("model", name) for name in ["Address", "LongMoney", "Blob"]}
    got = []

    @type_subscription("inbox")
    class Inbox(RoutedAgent):
        async def on_message_impl(self, message, ctx):
            got.append(message)

    python = await cluster.host()
    python.add_message_serializer([JsonSerializer(type(one)) for one in samples.values()])
    await Inbox.register(python, "inbox", lambda: Inbox("takes anything"))
    await start_service()
    await within(python.send_message(list(samples), agent("dtos")))
    await eventually(lambda: len(got) == 2 * len(samples))
    assert [got.count(one) for one in samples.values()] == [2, 2, 2]
