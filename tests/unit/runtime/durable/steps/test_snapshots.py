"""A step's result is a snapshot, in the first run too."""

from __future__ import annotations

import asyncio
import copy
import threading
from collections import Counter, UserDict, defaultdict, deque
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, NamedTuple

import msgspec
import pytest
from google.protobuf.wrappers_pb2 import StringValue
from pydantic import BaseModel

from tests.unit.runtime.durable.steps.scripts import after_a_wait, signalled, warnings_of
from zmqagents import step, wait_for_signal
from zmqagents.conversations import TurnResponse
from zmqagents.runtime.api.current_job import adapter_step
from zmqagents.runtime.durable.replay.snapshots import snapshot


@dataclass(frozen=True, slots=True)
class Frozen:
    items: Any


class Pair(NamedTuple):
    items: Any


class Basket(BaseModel, extra="allow"):
    items: list[Any] = []
    _private: Any = None


class Connection(UserDict):
    def __del__(self):
        self.clear()


@pytest.mark.parametrize("options", [{}, {"commit": True}])
async def test_result_does_not_follow_the_agent(host, options):
    async def checkout(agent):
        notes = await step.options(**options)("notes", lambda: agent.notes)
        await step.options(commit=True)("add", agent.notes.append, "kettle")
        return notes

    assert await after_a_wait(host, checkout) == ([], [])


async def test_result_is_not_copied_for_an_adapter_or_outside_a_job(host):
    items = []
    first, _ = await after_a_wait(host, lambda _: adapter_step("items", lambda: items, is_ordered=True))
    assert first is items is await step("items", lambda: items)


def test_snapshot_reaches_every_kind_of_data():
    items, tags, counts, text = [], set(), Counter(), StringValue()
    value = [Frozen(items), Pair(items), Basket(items=[items], more=items), deque([items]), (tags, counts, text)]
    value += [defaultdict(list, a=items), UserDict(a=items)]
    before, taken = copy.deepcopy(value), snapshot(value)
    items.append(1)
    tags.add(1)
    counts[1], text.value = 1, "changed"
    assert taken == before
    assert list(map(type, taken)) == list(map(type, value))


@pytest.mark.parametrize("value", [HTTPStatus.OK, Frozen("none"), (1, ("a",)), frozenset([1]), object()], ids=type)
def test_constant_keeps_its_identity(value):
    assert snapshot(value) is snapshot([value])[0] is value


@pytest.mark.parametrize("resource", [threading.Lock, asyncio.Lock, asyncio.Queue, Connection, {}.keys])
def test_private_resource_stays_shared(resource):
    basket = Basket()
    basket._private = resource()
    taken = snapshot(basket)
    assert taken._private is basket._private
    assert taken.items is not basket.items


def test_private_references_lead_into_the_copy():
    basket = Basket()
    basket._private = basket, basket.items
    taken = snapshot(basket)
    assert taken._private[0] is taken
    assert taken._private[1] is taken.items


@dataclass(frozen=True)
class Order:
    item: str
    quantity: int = 1


@pytest.mark.parametrize(("kind", "given"), [(TurnResponse, {"requests": [{"id": "a"}]}), (Order, {"item": "tea"})])
async def test_result_whose_defaults_msgspec_has_left_unset_is_the_same_argument_in_a_replay(host, kind, given):
    original = msgspec.convert(given, kind)

    async def passes_it_on(_agent):
        await step("file", bool, await step("load", lambda: original))
        await wait_for_signal("go")

    assert await warnings_of(await signalled(host, passes_it_on)) == ()
    assert vars(original).keys() == given.keys()
