"""A tool's change of a persisted field is restored by the annotation that the field has after a deploy."""

import enum
import json
import sys
from collections import deque
from dataclasses import dataclass, field
from decimal import Decimal
from types import ModuleType
from typing import Annotated, Any

import pytest
from pydantic import AfterValidator, BaseModel, Field, PlainSerializer, RootModel

from zmqagents import SerializationError
from zmqagents.conversations.replay.deps import DepsWatcher
from zmqagents.conversations.replay.values import MAX_ITEMS

Cents = Annotated[int, AfterValidator(lambda euros: euros * 100), PlainSerializer(lambda cents: cents // 100)]


class Size(enum.Enum):
    LARGE = 3


@pytest.fixture
def deploy(monkeypatch):
    """Returns the application's module. Its ``Deps.cart`` has the annotation that ``annotate`` makes of the module."""

    def deploy(annotate, *, is_new=False, price_type=Decimal):
        module = ModuleType("new_models" if is_new else "old_models")
        monkeypatch.delitem(sys.modules, "old_models", raising=False)
        monkeypatch.setitem(sys.modules, module.__name__, module)

        @dataclass
        class Item:
            size: Size
            if is_new:
                count: int = 1

        class Line(BaseModel, extra="allow"):
            price: price_type = Field(alias="unitPrice")
            note: str = ""

        class Items(RootModel[list[Item]]):
            pass

        @dataclass
        class Basket:
            items: list[Item] = field(default_factory=list)
            chosen: Item | None = None

        for cls in (Item, Line, Items, Basket):
            cls.__module__, cls.__qualname__ = module.__name__, cls.__name__
            setattr(module, cls.__name__, cls)
        module.item = lambda: Item(Size.LARGE)

        @dataclass
        class Deps:
            cart: annotate(module) = None

        module.Deps = Deps
        return module

    return deploy


def changes_by(tool, deps, *, as_0_7_0=False):
    watcher = DepsWatcher({"deps": deps}, persisted=() if as_0_7_0 else ["cart"])
    watcher.begin()
    tool(deps)
    return json.loads(json.dumps(watcher.take_changes()))


def assigning(value):
    return lambda deps: setattr(deps, "cart", value)


def replayed(changes, deps):
    DepsWatcher({"deps": deps}, persisted=["cart"]).apply(changes)
    return deps.cart


each_form = pytest.mark.parametrize("as_0_7_0", [False, True])


@each_form
@pytest.mark.parametrize(
    ("annotate", "make"),
    [
        (lambda app: app.Item | None, lambda app: app.item()),
        (lambda app: dict[Size, tuple[app.Item, ...]], lambda app: {Size.LARGE: (app.item(),)}),
        (lambda app: deque[app.Item], lambda app: deque([app.item()])),
        (lambda app: list[app.Line], lambda app: [app.Line(unitPrice=Decimal("1.50"), colour="red")]),
        (lambda app: app.Items, lambda app: app.Items([app.item()])),
    ],
)
def test_value_gets_the_classes_of_the_new_release(deploy, annotate, make, as_0_7_0):
    old = deploy(annotate)
    changes = changes_by(assigning(make(old)), old.Deps(), as_0_7_0=as_0_7_0)
    new = deploy(annotate, is_new=True)
    assert replayed(changes, new.Deps()) == make(new)


@each_form
def test_change_within_an_object_is_made_in_place_and_keeps_its_alias(deploy, as_0_7_0):
    def choose(deps):
        deps.cart.chosen = old.item()
        deps.cart.items.append(deps.cart.chosen)

    old = deploy(lambda app: app.Basket)
    changes = changes_by(choose, old.Deps(old.Basket([old.item()])), as_0_7_0=as_0_7_0)
    new = deploy(lambda app: app.Basket, is_new=True)
    basket = replayed(changes, new.Deps(new.Basket(items := [new.item()])))
    assert (basket.items is items, basket.chosen is items[1], items) == (True, True, [new.item()] * 2)


def test_unchanged_class_gets_the_value_as_it_was(deploy):
    app = deploy(lambda app: app.Line)
    line = replayed(changes_by(assigning(app.Line(unitPrice=1)), app.Deps()), app.Deps())
    assert line.model_fields_set == {"price"}


def test_value_that_contradicts_its_annotation_within_a_turn_is_restored_as_it_was(deploy):
    app = deploy(lambda app: list[app.Item])
    assert replayed(changes_by(assigning([{"size": 3}]), app.Deps()), app.Deps()) == [{"size": 3}]


def test_class_that_a_function_defines_is_restored():
    @dataclass
    class Item:
        name: str

    @dataclass
    class Deps:
        cart: list[Item]

    assert replayed(changes_by(lambda deps: deps.cart.append(Item("tea")), Deps([])), Deps([])) == [Item("tea")]


def test_validator_is_not_applied_twice(deploy):
    old = deploy(lambda app: app.Line, price_type=Cents)
    ours, older = (changes_by(assigning(old.Line(unitPrice=2)), old.Deps(), as_0_7_0=form) for form in (False, True))
    new = deploy(lambda app: app.Line, is_new=True, price_type=Cents)
    assert replayed(ours, new.Deps()).price == 200
    with pytest.raises(SerializationError, match="persisted field 'cart' can't be restored"):
        replayed(older, new.Deps())


@each_form
@pytest.mark.parametrize("make", [lambda app: [app.item()], lambda _: [json.JSONDecoder()]])
def test_change_that_no_annotation_restores_is_an_error(deploy, make, as_0_7_0):
    old = deploy(lambda _: list[Any])
    changes = changes_by(assigning(make(old)), old.Deps(), as_0_7_0=as_0_7_0)
    with pytest.raises(SerializationError, match="persisted field 'cart' can't be restored"):
        replayed(changes, deploy(lambda _: list[Any], is_new=True).Deps())


def test_field_that_is_too_large_to_compare_only_gives_a_warning(deploy, caplog):
    app, numbers = deploy(lambda _: list[int]), [0] * MAX_ITEMS
    assert replayed(changes_by(lambda _: None, app.Deps(numbers)), app.Deps(list(numbers))) == numbers
    assert "changes in it can't be found" in caplog.text
