"""``StateEncoder`` gives the bytes or the error of ``encode_state``, whatever it has encoded before.

It relies on ``marshal``, which differs between Python versions. So none of these tests may be marked as slow: only the
others run on the oldest and the newest Python.
"""

import datetime as dt
import enum
import itertools
import marshal
import math
import random
from collections import OrderedDict, defaultdict, deque
from decimal import Decimal
from typing import NamedTuple
from unittest import mock

import pytest

from zmqagents.errors import SerializationError
from zmqagents.runtime.serialization import state_blocks
from zmqagents.runtime.serialization.state import JsonList, encode_state
from zmqagents.runtime.serialization.state_blocks import StateEncoder


class Level(enum.IntEnum):
    ONE = 1


class Letter(str, enum.Enum):  # noqa: UP042 - its str() is not its value
    A = "a"


class Ratio(float, enum.Enum):
    ONE = 1.0


class Single(NamedTuple):
    only: int


LOOK_ALIKES = [
    [1, 1.0, True, "1", Level.ONE, Ratio.ONE, Decimal(1), 1 + 0j, 1 + 2**64, math.nextafter(1, 2)],
    [0, 0.0, -0.0, False, None, math.nan, math.inf, -1, -2, ...],
    ["a", b"a", bytearray(b"a"), memoryview(b"a"), Letter.A, "a\0"],
    ["\U0001f600", "\ud83d\ude00", "\ud83d", "\ud83e", "é", "e\u0301", "Ã©"],
    [[1], (1,), {1}, frozenset({1}), deque([1]), Single(1), JsonList([1]), [[1]], [True]],
    [[], (), {}, set(), "", [[]]],
    [{"1": 1}, {1: 1}, {True: 1}, {Level.ONE: 1}, OrderedDict({"1": 1}), defaultdict(int, {"1": 1}), ["1", 1]],
    [{"a": 1, "b": 1}, {"b": 1, "a": 1}, {Letter.A: 1, "b": 1}],
    [dt.date(2026, 1, 2), "2026-01-02", object()],
]
PLACES = [
    lambda value: {"first": value},
    lambda value: {"first": 0, "rows": [0, 1, 2, 3, {"value": value}]},
    lambda value: {"first": {"items": (value, value)}},
    lambda value: dict.fromkeys(map(str, range(70))) | {"value": value},
]


@pytest.fixture(autouse=True)
def never_pausing(monkeypatch):
    """Otherwise, states as small as these would soon be left to ``encode_state``."""
    monkeypatch.setattr(state_blocks, "MAX_MISSES", math.inf)
    monkeypatch.setattr(state_blocks, "PAUSE_STATES", 0)
    monkeypatch.setattr(state_blocks, "LONG_PAUSE_STATES", 0)


def outcome(encode, state, version):
    try:
        return encode(state, version)
    except SerializationError as error:
        return str(error)


def assert_same(encoder, state, version=1):
    assert outcome(encoder.encode, state, version) == outcome(encode_state, state, version)


def assert_told_apart(values):
    for place, (before, after) in itertools.product(PLACES, itertools.permutations(values, 2)):
        encoder = StateEncoder()
        assert_same(encoder, place(before))
        assert_same(encoder, place(after))


@pytest.mark.parametrize("values", LOOK_ALIKES)
def test_value_is_told_from_its_look_alikes(values):
    assert_told_apart(values)


def test_numpys_scalars_are_told_apart_although_their_bytes_are_equal():
    np = pytest.importorskip("numpy")
    assert_told_apart([0, 0.0, np.float64(0), np.int64(0), np.zeros(1), bytes(8), np.str_("a"), np.int32(97), "a"])


class History:
    """A state that is edited in place, at any depth."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.oddity = self.random.choice([0, 0.002, 0.05])
        self.state = {}
        self.containers = [self.state]
        self.state.update({self.name(): self.value(3) for _ in range(4)})

    def name(self):
        if self.random.random() < self.oddity:
            return self.random.choice([1, None, Letter.A, (1, 2)])
        return self.random.choice(["", 'é"\\', "$types", "version", *map(str, self.random.sample(range(999), 9))])

    def value(self, levels):
        choose = self.random.choice
        if self.random.random() < self.oddity:
            return choose(choose(LOOK_ALIKES))
        if not levels or self.random.random() < 0.2:
            return choose([0, 1, 1.0, True, None, "a", "], [", self.random.random()])
        length = choose([0, 1, 3, 4, 5, 127] if levels == 3 else [0, 1, 2])
        items = [self.value(levels - 1) for _ in range(length)]
        container = choose([items, {self.name(): item for item in items}])
        self.containers.append(container)
        return container

    def edit(self):
        choose = self.random.choice
        members = [one for one in self.containers if any(one is member for member in self.state.values())]
        container = choose(choose([self.containers, [self.state, *members]]))
        is_list = type(container) is list
        action = choose(["add", "replace", "delete", "move"]) if container else "add"
        if action == "add":
            place, value = self.name(), self.value(2)
        else:
            place = choose(range(len(container)) if is_list else list(container))
            value = self.value(2) if action == "replace" else container.pop(place)
        if is_list and action in ("add", "move"):
            container.append(value)
        elif action != "delete":
            container[place] = value


@pytest.mark.parametrize("seed", range(40))
def test_both_encoders_agree_after_every_edit(seed):
    history = History(seed)
    encoder = StateEncoder()
    for _ in range(30):
        assert_same(encoder, history.state, version=1 + seed % 2)
        history.edit()


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize("state", [{}, {1: 2}, {"a": ()}, OrderedDict(a=[1]), dict.fromkeys(map(str, range(70)))])
def test_both_encoders_agree_on_an_unusual_root(state, version):
    assert_same(StateEncoder(), state, version)


def test_shared_objects_are_told_apart():
    one, two = ["one"], ["two"]
    assert_told_apart([[one, two, one], [one, two, two], [two, one, one]])


def test_cycle_is_refused():
    state = {"rows": []}
    state["rows"] += [state, state]
    state["self"] = state
    with pytest.raises(SerializationError, match="recursion"):
        StateEncoder().encode(state, 1)


def test_change_by_a_thread_during_the_encoding_leaves_no_stale_block():
    state = {"tools": [{"busy": False}]}
    encoder = StateEncoder()

    def dump_and_change(block, dumps=marshal.dumps):
        image = dumps(block, 2)  # a format that doesn't depend on reference counts
        state["tools"][0]["busy"] = True
        return image

    with mock.patch.object(marshal, "dumps", dump_and_change):
        encoder.encode(state, 1)
        state["tools"][0]["busy"] = False
        assert encoder.encode(state, 1) == b'{"tools": [{"busy": false}]}'
