"""A tool's changes to ``deps`` are found, stored as JSON, and made again on other objects."""

import datetime as dt
import enum
import json
import threading
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, field
from decimal import Decimal
from fractions import Fraction
from functools import cached_property
from pathlib import Path, PurePosixPath
from types import SimpleNamespace
from typing import NamedTuple
from uuid import uuid4
from zoneinfo import ZoneInfo

import pytest
from autogen_core import AgentId
from pydantic import BaseModel, SecretStr, field_validator
from pydantic_ai import Agent
from pydantic_ai.models.test import TestModel as AutomaticModel

import zmqagents.pydantic_ai  # noqa: F401 - declares the framework's agents to be opaque
from zmqagents.conversations.replay.deps import DepsWatcher
from zmqagents.conversations.replay.values import pack, unpack


class Colour(enum.Enum):
    RED = "red"


class Point(NamedTuple):
    x: int
    y: int


class Price(BaseModel):
    cents: int

    @field_validator("cents")
    @classmethod
    def from_euros(cls, euros):
        return euros * 100


@dataclass(frozen=True, slots=True)
class User:
    name: str


@dataclass
class Session:
    lock: object = field(default_factory=threading.Lock)
    count: int = 0


@dataclass
class Deps:
    user: User = field(default_factory=lambda: User("ann"))
    session: Session = field(default_factory=Session)
    cart: list = field(default_factory=list)
    tags: set = field(default_factory=lambda: {"a", "b"})

    @cached_property
    def client(self):
        return threading.Lock()


def changes_by(tool, deps):
    watcher = DepsWatcher({"deps": deps})
    watcher.begin()
    tool(deps)
    return json.loads(json.dumps(watcher.take_changes()))


def replayed(tool, create=Deps):
    DepsWatcher({"deps": (deps := create())}).apply(changes_by(tool, create()))
    return deps


@pytest.mark.parametrize(
    "value",
    [
        {1: (2, {3}), "pairs": frozenset()},
        [Decimal("1.10"), uuid4(), dt.datetime.now(dt.UTC), dt.date(2030, 1, 2), float("inf"), 2**70],
        Colour.RED,
        Price(cents=3),
        User("ann"),
        dt.datetime(2030, 1, 2, tzinfo=ZoneInfo("Europe/Berlin")),
        (b"\xff", bytearray(b"a"), Path("a"), dt.timedelta(1), Fraction(1, 3), 1j, AgentId("a", "b"), SecretStr("s")),
        Counter(tea=2),
        OrderedDict(b=1, a=2),
        defaultdict(list, users=[User("ann")]),
        deque([Price(cents=1)], maxlen=2),
        Point(1, 2),
    ],
    ids=lambda value: type(value).__name__,
)
def test_value_comes_back_equal(value):
    restored = unpack(json.loads(json.dumps(pack(value), allow_nan=False)))
    assert (restored, repr(restored)) == (value, repr(value))


def test_cycle_or_local_class_is_refused():
    @dataclass
    class Local:
        pass

    cycle = []
    cycle.append(cycle)
    for value in (cycle, Local()):
        with pytest.raises(TypeError, match="can't be rebuilt"):
            pack(value)


def test_class_whose_fields_have_changed_is_not_rebuilt():
    with pytest.raises(LookupError, match="fields have changed"):
        unpack(pack(User("ann")) | {"fields": ["nickname"]})


def test_changes_beside_opaque_objects_are_made_again():
    def tool(deps):
        deps.user = User("bob")
        deps.session.count += 1
        deps.cart.append(Price(cents=1))
        deps.tags.add("c")

    deps = replayed(tool)
    assert (deps.user, deps.session.count, deps.cart, deps.tags) == (User("bob"), 1, [Price(cents=1)], set("abc"))


def test_items_and_attributes_are_added_and_removed():
    def tool(members):
        members["new"] = members.pop("old")

    assert replayed(tool, lambda: {"old": 1}) == {"new": 1}
    assert replayed(lambda deps: tool(vars(deps)), lambda: SimpleNamespace(old=1)) == SimpleNamespace(new=1)
    assert replayed(lambda deps: deps.append(1), list) == [1]


def test_replaced_list_is_not_changed_in_place():
    default = ["sample"]
    assert replayed(lambda deps: setattr(deps, "cart", []), lambda: Deps(cart=default)).cart == []
    assert default == ["sample"]


def test_lazily_created_client_is_no_change():
    assert changes_by(lambda deps: deps.client, Deps()) == []


async def test_running_an_agent_in_deps_is_no_change():
    deps = Deps(session=Agent(AutomaticModel()), cart=[Agent(AutomaticModel())])
    watcher = DepsWatcher({"deps": deps})
    watcher.begin()
    for clerk in (deps.session, *deps.cart):
        await clerk.run("Hello")
    assert watcher.take_changes() == []


def test_opaque_value_is_lost_with_a_warning_and_the_other_changes_are_made(caplog):
    def tool(deps):
        deps.session.lock = threading.Lock()
        deps.session.count = 1

    assert replayed(tool).session.count == 1
    assert "change of deps.session.lock is not made again: this lock can't be rebuilt" in caplog.text


class Basket:
    def __init__(self):
        self.items = []
        self._cache = {}


def test_change_inside_an_ordinary_object_is_not_reported_if_that_has_survived(caplog):
    first = SimpleNamespace(basket=(basket := Basket()))
    assert changes_by(lambda deps: deps.basket._cache.update(key=1), first) == []
    changes = changes_by(lambda deps: deps.basket.items.append("tea"), first)
    DepsWatcher({"deps": SimpleNamespace(basket=basket)}).apply(changes)
    assert caplog.text == ""


def test_long_list_is_restored_and_one_that_is_too_long_to_compare_gets_a_warning(caplog):
    assert replayed(lambda deps: deps.cart.append(1), lambda: Deps(cart=[0] * 20_000)).cart[-1] == 1
    assert caplog.text == ""
    replayed(lambda deps: deps.cart.reverse(), lambda: Deps(cart=[0] * 100_000))
    assert "change of deps.cart is not made again: it has a cycle or over 100,000 items" in caplog.text


def test_change_that_release_0_4_0_has_stored_is_made_again():
    """That release took the path, whose digest is in ``before``, for an opaque object."""
    deps = Deps(cart=[PurePosixPath("old")])
    change = {"path": ["deps", "cart"], "value": [{"scalar": "Decimal", "text": "1.5"}], "object": "gone"}
    change |= {"before": "61fc02b94566a4e59f0ddab6a4d2269d", "after": "28ab27438a4d4cb6d390192a1af651b6"}
    DepsWatcher({"deps": deps}).apply([change | {"is_in_place": False, "is_uncertain": False}])
    assert deps.cart == [Decimal("1.5")]


def test_value_that_has_changed_meanwhile_is_left_alone_with_a_warning(caplog):
    deps = Deps(cart=["newer"])
    DepsWatcher({"deps": deps}).apply(changes_by(lambda deps: deps.cart.append("book"), Deps()))
    assert deps.cart == ["newer"]
    assert "change of deps.cart is not made again" in caplog.text


def test_tool_that_may_repeat_a_change_of_its_sibling_gets_a_warning(caplog):
    first = DepsWatcher({"deps": (deps := Deps())})
    first.begin()
    first.begin()
    deps.cart.append("book")
    second = DepsWatcher({"deps": Deps()})
    second.apply(first.take_changes())
    second.begin()
    assert "may change deps.cart twice" in caplog.text


@dataclass
class Line:
    item: str
    count: int = 1


@pytest.mark.parametrize(
    "tool",
    [
        lambda deps: deps.cart.reverse(),
        lambda deps: setattr(deps, "cart", deps.cart[:1]),
        lambda deps: setattr(deps, "selected", deps.cart[1]),
        lambda deps: setattr(deps.selected, "count", 2),
        lambda deps: deps.cart.extend([Line("jam")] * 2) or setattr(deps, "selected", deps.cart[-1]),
        lambda deps: deps.cart.append(deps.catalog["milk"]) or setattr(deps, "selected", deps.catalog["milk"]),
    ],
)
def test_object_in_two_places_stays_one_object(tool):
    def create():
        cart = [Line("tea"), Line("rice")]
        return SimpleNamespace(cart=cart, selected=cart[0], catalog={"milk": Line("milk")})

    tool(undisturbed := create())
    deps = replayed(tool, create)
    undisturbed.selected.count = deps.selected.count = 9
    assert deps == undisturbed


def test_assigned_field_of_a_model_counts_as_set():
    class Form(BaseModel):
        name: str = ""
        age: int = 0

    assert replayed(lambda form: setattr(form, "age", 3), Form).model_dump(exclude_unset=True) == {"age": 3}


def test_subclass_that_becomes_its_base_gives_a_warning(caplog):
    class Money(Decimal):
        pass

    assert replayed(lambda deps: deps.cart.append(Money(1))).cart == [1]
    assert "a replayed Money has become a Decimal" in caplog.text


def test_plain_objects_with_too_many_attributes_to_watch_give_a_warning(caplog):
    replayed(lambda deps: deps.cart[0].items.append(1), lambda: Deps(cart=[SimpleNamespace(items=[0] * 100_000)]))
    assert "change of deps.cart is not made again" in caplog.text
