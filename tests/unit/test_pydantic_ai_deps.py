"""A tool's changes to ``deps`` are found, stored as JSON, and made again on other objects."""

import datetime as dt
import enum
import json
import threading
from dataclasses import dataclass, field
from decimal import Decimal
from functools import cached_property
from types import SimpleNamespace
from uuid import uuid4

import pytest
from pydantic import BaseModel, field_validator
from pydantic_ai import Agent
from pydantic_ai.models.test import TestModel as AutomaticModel

import zmqagents.pydantic_ai  # noqa: F401 - declares the framework's agents to be opaque
from zmqagents.conversations.replay.deps import DepsWatcher
from zmqagents.conversations.replay.values import pack, unpack


class Colour(enum.Enum):
    RED = "red"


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
        [Decimal("1.10"), uuid4(), dt.datetime.now(dt.timezone.utc), dt.date(2030, 1, 2), float("inf"), 2**70],
        Colour.RED,
        Price(cents=3),
        User("ann"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_value_comes_back_equal(value):
    assert unpack(json.loads(json.dumps(pack(value), allow_nan=False))) == value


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


def test_opaque_value_is_refused_with_its_name():
    with pytest.raises(TypeError, match=r"it changes deps\.session\.lock"):
        changes_by(lambda deps: setattr(deps.session, "lock", threading.Lock()), Deps())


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
