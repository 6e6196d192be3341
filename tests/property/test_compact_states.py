"""A state in the compact form comes back as it does in the spaced form, or raises the same error."""

import datetime as dt
import enum
import itertools
import json
import math
import random
from collections import OrderedDict, defaultdict, deque
from dataclasses import dataclass
from decimal import Decimal
from typing import NamedTuple
from uuid import UUID

import orjson
import pytest

from zmqagents.errors import SerializationError
from zmqagents.runtime.serialization.state import JsonList, compacted, decode_state, encode_state, version_of


class Level(enum.IntEnum):
    ONE = 1


class Letter(str, enum.Enum):  # noqa: UP042 - its str() is not its value
    A = "a"


class Ratio(float, enum.Enum):
    ONE = 1.0


class Single(NamedTuple):
    only: int


class Text(str):
    __slots__ = ()


class Count(int):
    pass


class Share(float):
    pass


class Table(dict):
    pass


class Row(list):
    pass


@dataclass
class Point:
    x: int


VALUES = [
    [1, 1.0, True, "1", Level.ONE, Ratio.ONE, Decimal(1), 1 + 0j, 1 + 2**64, math.nextafter(1, 2)],
    [0, 0.0, -0.0, False, None, math.nan, math.inf, -1, -2, ...],
    ["a", b"a", bytearray(b"a"), memoryview(b"a"), Letter.A, "a\0"],
    ["\U0001f600", "\ud83d", "\ud83e", "é", "e\u0301", "Ã©"],
    [[1], (1,), {1}, frozenset({1}), deque([1]), Single(1), JsonList([1]), [[1]], [True]],
    [[], (), {}, set(), "", [[]]],
    [{"1": 1}, {1: 1}, {True: 1}, {Level.ONE: 1}, OrderedDict({"1": 1}), defaultdict(int, {"1": 1}), ["1", 1]],
    [{"a": 1, "b": 1}, {"b": 1, "a": 1}, {Letter.A: 1, "b": 1}],
    [dt.date(2026, 1, 2), "2026-01-02", object(), UUID(int=1), Point(1), orjson.Fragment("1")],
    [Text("a"), Count(1), Share(1), Share("nan"), Table(a=1), Row([1]), {Text("a"): 1}, complex(math.inf, 0)],
    [2**63, 2**64 - 1, 2**64, -(2**63), -(2**63) - 1, 1e16, 1e-7, 5e-324, 1.7e308, {"\ud83d": 1}, '": \x7f\u2028'],
]
PLACES = [
    lambda value: {"first": value},
    lambda value: {"first": 0.5, "rows": [0, 1, 2, 3, {"value": value}]},
    lambda value: {"first": {"items": (value, value)}},
    lambda value: {"first": {0}, "rows": [*range(70), [value]]},
    lambda value: {"first": dict.fromkeys(map(str, range(70))) | {"value": value}},
]


def outcome(state, version, *, compact):
    try:
        payload = encode_state(state, version, compact=compact)
    except SerializationError as error:
        return str(error)
    return ascii(decode_state(payload)), version_of(payload), ascii(json.loads(payload)), compacted(payload)


def assert_forms_agree(state, version=1):
    expected = outcome(state, version, compact=False)
    assert outcome(state, version, compact=True) == expected
    if not isinstance(expected, str):
        assert encode_state(state, version, compact=True) == expected[-1]


@pytest.mark.parametrize("values", VALUES)
def test_forms_agree_on_a_value_in_any_place(values):
    for place, value in itertools.product(PLACES, values):
        assert_forms_agree(place(value))


@pytest.mark.parametrize("value", [(1,), math.nan, Level.ONE, Letter.A, UUID(int=1), {1: 1}, 2**64], ids=ascii)
def test_value_that_orjson_would_change_comes_back_from_any_place(value):
    for place in PLACES:
        assert ascii(decode_state(encode_state(place(value), compact=True))) == ascii(place(value))


def test_forms_agree_on_numpys_values():
    np = pytest.importorskip("numpy")
    for place, value in itertools.product(PLACES, [np.float64("nan"), np.int64(0), np.zeros(1), np.str_("a")]):
        assert_forms_agree(place(value))


def random_value(rng, levels, oddity):
    if rng.random() < oddity:
        return rng.choice(rng.choice(VALUES))
    if not levels or rng.random() < 0.2:
        return rng.choice([0, 1, 1.0, True, None, "é", "], [", rng.random() * 10.0 ** rng.randint(-30, 30)])
    length = rng.choice([0, 1, 4, 70] if levels == 3 else [0, 1, 2])
    items = [random_value(rng, levels - 1, oddity) for _ in range(length)]
    names = rng.sample(["", 'é"\\', "$types", "version", *map(str, range(70))], length)
    return rng.choice([items, dict(zip(names, items, strict=True))])


@pytest.mark.parametrize("oddity", [0, 0.002, 0.05])
def test_forms_agree_on_random_states(oddity):
    for seed in range(100):
        rng = random.Random(seed)
        state = {name: random_value(rng, 3, oddity) for name in rng.sample(["b", "a", 'é"', "$types"], 3)}
        assert_forms_agree(state, version=1 + seed % 2)


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize("state", [{}, {1: 2}, {"a": ()}, OrderedDict(a=[1]), {"a": {"$types": "tuple"}}])
def test_forms_agree_on_an_unusual_root(state, version):
    assert_forms_agree(state, version)


@pytest.mark.parametrize("depth", [250, 600])
def test_deeply_nested_state_comes_back(depth):
    state = {"nested": json.loads("[" * depth + "]" * depth)}
    assert decode_state(encode_state(state, compact=True)) == state


def test_forms_agree_on_a_pair_of_surrogates():
    state = {"text": "\ud83d\ude00"}
    assert outcome(state, 1, compact=True) == outcome(state, 1, compact=False)


def test_cycle_is_refused():
    state = {"rows": []}
    state["rows"] += [state] * 70
    with pytest.raises(SerializationError, match="recursion"):
        encode_state(state, compact=True)


def test_compact_form_has_no_spaces_or_escapes_with_or_without_types():
    assert encode_state({"a": ["é", 1]}, compact=True) == '{"a":["é",1]}'.encode()
    assert encode_state({"a": (1, 2)}, compact=True) == b'{"a": {"$types": {"items": {"a": "tuple"}}}, "a": [1,2]}'


@pytest.mark.parametrize("payload", [b"", b"[1, 2]", b'{"a": ', b'{"a": "\xff"}', b'{"a": {"$types": 1}, "a": 1}'])
def test_unreadable_state_is_not_compacted(payload):
    assert compacted(payload) == payload
