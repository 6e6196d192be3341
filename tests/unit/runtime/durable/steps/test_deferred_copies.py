"""A deferred copy is of the value as it was, whatever has happened to it since."""

import asyncio
import copy
from dataclasses import dataclass, field
from datetime import date

import pytest
from pydantic import BaseModel, ConfigDict, PrivateAttr, RootModel

from zmqagents.runtime.durable.replay.deferred_copies import MAX_OBJECTS, defer_copy


@dataclass(slots=True)
class Line:
    tags: set[str]


@dataclass(frozen=True)
class Cart:
    lines: list[Line]
    due: tuple = field(default=(date(2027, 1, 1), {"days": [1]}))


class Chat(BaseModel):
    model_config = ConfigDict(extra="allow")
    texts: list[str]
    title: str = ""
    _seen: list = PrivateAttr(default_factory=list)


def change_cart(cart):
    cart.lines[0].tags.add("gift")
    cart.lines[0].tags = set()
    cart.lines.append(Line(set()))
    cart.due[1]["days"].clear()


def change_chat(chat):
    chat.texts.append("bye")
    chat.title = "Tea"
    chat.mood.append("late")
    chat._seen.append(1)


@pytest.mark.parametrize(
    ("value", "change"),
    [
        (Cart([Line({"red"})]), change_cart),
        (Chat(texts=["hi"], mood=[]), change_chat),
        (RootModel[list[int]]([1]), lambda model: model.root.append(2)),
        ({"a": [shared := [1], shared]}, lambda value: value.pop("a")[0].clear()),
    ],
    ids=["dataclass", "model", "root model", "containers"],
)
def test_copy_lacks_later_changes(value, change):
    before, deferred = copy.deepcopy(value), defer_copy(value)
    change(value)
    built = deferred.build()
    assert built == before != value
    assert getattr(built, "model_fields_set", None) == getattr(before, "model_fields_set", None)


def test_other_values_are_not_deferred():
    cycle = []
    cycle += [cycle, cycle]
    for value in (Cart([asyncio.Lock()]), object.__new__(Line), cycle, [0] * MAX_OBJECTS, bytearray(1)):
        assert defer_copy(value) is None
