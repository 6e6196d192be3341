"""MessagePack and CBOR give the same bytes, messages and errors with batches as with the shapes alone."""

from __future__ import annotations

import datetime as dt
import enum
import math
import random
from dataclasses import dataclass, field, fields, is_dataclass
from decimal import Decimal
from functools import cache, partial
from typing import Any, Literal
from unittest import mock
from zoneinfo import ZoneInfo

import cbor2
import msgpack
import pytest
from pydantic import BaseModel

from zmqagents.errors import SerializationError
from zmqagents.runtime.serialization import CborSerializer, MsgpackSerializer, binary
from zmqagents.runtime.serialization.tagged.instances import DataclassInstance

LIBRARIES = {
    MsgpackSerializer: (msgpack.packb, msgpack.unpackb),
    CborSerializer: (partial(cbor2.dumps, value_sharing=True), cbor2.loads),
}
pytestmark = pytest.mark.parametrize("serializer", LIBRARIES)


class Size(enum.IntEnum):
    SMALL = 1
    LARGE = 2


class Note(BaseModel):
    text: str = ""


@dataclass(frozen=True, slots=True)
class Point:
    x: float
    y: float | None = None


@dataclass(frozen=True, slots=True)
class NamedPoint(Point):
    name: str = ""


@dataclass(kw_only=True)
class Label:
    text: str = None
    size: Size = Size.SMALL


@dataclass
class Stamp:
    number: int = field(default=0, init=False)


@dataclass
class Item:
    id: int
    name: str
    is_new: bool
    raw: bytes
    at: dt.datetime
    path: list[list[Point]]
    label: Label | None
    stamp: Stamp
    kind: Literal["a", "b"]
    code: int | str
    pair: tuple[int, str]
    counts: dict[str, int]
    anything: Any
    parts: list[Item] = field(default_factory=list)


@dataclass
class Order:
    items: list[Item] | None
    tags: list[str]


@dataclass
class Route:
    points: list[Point]


@dataclass
class Row:
    tags: list[str]


@dataclass
class Rows:
    rows: list[Row]


@dataclass
class Checked:
    number: int

    def __post_init__(self):
        self.number += 1


@dataclass
class CheckedList:
    items: list[Checked]


@dataclass
class Noted:
    points: list[Point]
    note: Note


TIME = dt.datetime(2026, 1, 2, tzinfo=dt.UTC)
INTEGERS = [0, 127, 128, -32, -33, 255, 256, -129, 65_536, 2**32, -(2**31) - 1, 2**63, 2**64 - 1, -(2**63)]
ODD_DATA = [
    *(None, True, 1, 1.0, 1.5, 2**53 + 1, 2**64, math.nan, "", "1", "inf", "a", b"", b"a", Decimal(1), TIME),
    *([], [1], [1, "a"], [[]], {}, {"x": 1}, {1: 1}, {1}, [["a", 1]], msgpack.ExtType(1, b""), cbor2.undefined),
]
ODD_VALUES = [
    *ODD_DATA,
    *("\ud800", bytearray(b"a"), memoryview(b"a"), (), (1, "a"), Size.LARGE, Point(1), NamedPoint(1.0), Label()),
    *(Note(), [Note()], TIME.astimezone(ZoneInfo("Europe/Paris")), TIME.date(), object()),
]


def random_item(rng, levels=1):
    def point():
        return Point(rng.choice([0.1, -0.0, math.inf, 3]), rng.choice([None, rng.random()]))

    return Item(
        id=rng.choice(INTEGERS),
        name=rng.choice("aé") * rng.choice([0, 31, 32, 256]),
        is_new=rng.random() < 0.5,
        raw=rng.randbytes(rng.choice([0, 3, 256])),
        at=TIME,
        path=[[point() for _ in range(rng.randrange(3))] for _ in range(rng.randrange(3))],
        label=rng.choice([None, Label(), Label(text="x", size=Size.LARGE)]),
        stamp=Stamp(),
        kind=rng.choice("ab"),
        code=rng.choice([1, "1"]),
        pair=(1, "a"),
        counts=dict.fromkeys(map(str, range(rng.choice([0, 1, 16]))), 1),
        anything=rng.choice([None, 0.5, {"a": [1, None]}]),
        parts=[random_item(rng, 0) for _ in range(rng.randint(0, levels))],
    )


def random_order(rng):
    return Order([random_item(rng) for _ in range(rng.randint(0, 3))], ["a"] * rng.choice([0, 2, 16]))


def places_in(value):
    """Yield each container and key inside a message or its plain data."""
    if is_dataclass(value):
        members = [(one.name, getattr(value, one.name)) for one in fields(value)]
    elif type(value) is dict:
        members = value.items()
    else:
        members = enumerate(value) if type(value) is list else ()
    for key, member in members:
        yield value, key
        yield from places_in(member)


def damage(rng, value, oddities):
    """Replace or delete one value inside."""
    container, key = rng.choice(list(places_in(value)))
    oddity = rng.choice(oddities)
    if is_dataclass(container):
        object.__setattr__(container, key, oddity)
    elif rng.random() < 0.2:
        del container[key]
    else:
        container[key] = oddity


@cache
def both_ways(serializer, cls):
    with mock.patch.object(binary, "converter_of", return_value=None):
        by_shapes = serializer(cls)
    return serializer(cls), by_shapes


def outcome(function, argument):
    try:
        return ascii(function(argument))
    except SerializationError as error:
        return str(error)


def assert_written_alike(serializer, message):
    by_batches, by_shapes = both_ways(serializer, type(message))
    assert outcome(by_batches.serialize, message) == outcome(by_shapes.serialize, message)


def assert_read_alike(serializer, payload):
    by_batches, by_shapes = both_ways(serializer, Order)
    assert outcome(by_batches.deserialize, payload) == outcome(by_shapes.deserialize, payload)


def test_regular_message_has_the_same_bytes_and_arrives_equal(serializer):
    by_batches, by_shapes = both_ways(serializer, Order)
    for seed in range(50):
        order = random_order(random.Random(seed))
        payload = by_batches.serialize(order)
        assert payload == by_shapes.serialize(order)
        assert by_batches.deserialize(payload) == order
        assert_read_alike(serializer, payload)


def test_irregular_message_has_the_same_bytes_or_error(serializer):
    for seed in range(500):
        rng = random.Random(seed)
        order = random_order(rng)
        damage(rng, order, ODD_VALUES)
        assert_written_alike(serializer, order)


def test_irregular_payload_gives_the_same_message_or_error(serializer):
    pack, unpack = LIBRARIES[serializer]
    oddities = [one for one in ODD_DATA if serializer is CborSerializer or is_packable(one)]
    for seed in range(500):
        rng = random.Random(seed)
        data = unpack(both_ways(serializer, Order)[1].serialize(random_order(rng)))
        damage(rng, data, oddities)
        assert_read_alike(serializer, pack(data))


def is_packable(value):
    try:
        return bool(msgpack.packb(value))
    except TypeError, OverflowError:
        return False


def test_large_integer_in_a_float_field_is_not_rounded(serializer):
    order = Order([random_item(random.Random(0))], [])
    order.items[0].path = [[Point(0.5), Point(2**53 + 1)]]
    assert serializer(Order).deserialize(serializer(Order).serialize(order)) == order


def test_list_that_the_payload_shares_arrives_as_separate_lists(serializer):
    first, second = serializer(Rows).deserialize(LIBRARIES[serializer][0]({"rows": [{"tags": ["a"]}] * 2})).rows
    assert first == second == Row(["a"])
    assert first.tags is not second.tags


def test_cycle_is_refused(serializer):
    item = random_item(random.Random(0))
    item.parts = [item] * 50
    with pytest.raises(SerializationError, match="recursion"):
        serializer(Order).serialize(Order([item], []))


@pytest.mark.parametrize("message", [CheckedList([Checked(1)]), Noted([Point(0.5)], Note())], ids=repr)
def test_class_with_code_or_a_model_arrives_as_it_was(serializer, message):
    assert_written_alike(serializer, message)
    assert serializer(type(message)).deserialize(serializer(type(message)).serialize(message)) == message


def test_list_of_dataclasses_needs_no_shape_for_each(serializer):
    route = Route([Point(0.5, y) for y in [None, 1, 0.5] * 10])
    with (
        mock.patch.object(DataclassInstance, "dump") as dump,
        mock.patch.object(DataclassInstance, "load") as load,
    ):
        assert serializer(Route).deserialize(serializer(Route).serialize(route)) == route
    assert dump.call_count == load.call_count == 0


def test_attribute_that_is_no_field_is_not_written(serializer):
    noted = Row(["a"])
    noted.note = "no field"
    assert_written_alike(serializer, Rows([Row(["b"]), noted]))
