"""Messages with unequal values never share a form, since a false match would lose one. Repeats always share one."""

import dataclasses
import datetime as dt
import enum
from collections import OrderedDict
from decimal import Decimal
from itertools import permutations
from typing import Any

import pydantic
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from zmqagents.runtime.serialization.registry import PayloadRegistry
from zmqagents.runtime.serialization.sameness import (
    are_same_messages,
    earlier_forms,
    forms_of,
    senders_forms,
    sorted_form,
    with_sorted_sets,
)


class Size(enum.Enum):
    SMALL, LARGE = "a", 1


@dataclasses.dataclass(frozen=True)
class Box:
    content: Any


@dataclasses.dataclass(frozen=True)
class Bag:
    content: Any


# Few values, which look alike as texts or in JSON, so that near misses are frequent.
LEAVES = [None, 0, 1, 1.5, "", "1", "a", "a','b", "'a'", "None", "{}", "2026-05-01", b"a", Decimal("1.5")]
LEAVES += [dt.date(2026, 5, 1), *Size, (), frozenset()]
hashables = st.recursive(
    st.sampled_from(LEAVES),
    lambda inner: st.tuples(inner, inner) | st.builds(Box, inner) | st.builds(Bag, inner) | st.frozensets(inner),
    max_leaves=3,
)
pairs = st.lists(st.tuples(st.sampled_from("ab"), hashables), max_size=2)
values = hashables | st.lists(hashables, max_size=2) | pairs.map(dict) | pairs.map(OrderedDict)

FIELDS = {
    "note": (str, "", ["", "a", '","euros":1']),
    "euros": (int, 0, [0, 1]),
    "reason": (str | None, None, [None, "", "a"]),
    "items": (list[str], [], [[], ["a", "b"], ["b", "a"]]),
    "tags": (set[str], set(), [set(), {"a"}, {"a", "b"}, {"a", "c"}]),
    "extra": (Any, (), [(), [], ("a",), {"a", "b"}, {"note": ""}]),
}
"""The annotation, the default and some values of each optional field."""
arguments = st.fixed_dictionaries({}, optional={name: st.sampled_from(one[2]) for name, one in FIELDS.items()})
field_names = st.lists(st.sampled_from(list(FIELDS)), unique=True)


def dataclass_with(names):
    fields = [(name, FIELDS[name][0], dataclasses.field(default_factory=copier(name))) for name in names]
    return dataclasses.make_dataclass("Charge", [("order", int), *fields])


def model_with(names):
    return pydantic.create_model("Charge", order=(int, ...), **{name: FIELDS[name][:2] for name in names})


def copier(name):
    return lambda: FIELDS[name][1]


class Release:
    """A process whose class has these optional fields."""

    def __init__(self, make_class, names):
        self.cls, self.names, self.payloads = make_class(names), names, PayloadRegistry()
        self.payloads.add_class(self.cls)

    def message(self, given):
        return self.cls(order=17, **{name: given[name] for name in self.names if name in given})

    def values(self, given):
        """Those of all fields, as a reader with the newest class sees them."""
        return {name: given.get(name, one[1]) if name in self.names else one[1] for name, one in FIELDS.items()}

    def published(self, given):
        """The forms of which this release and 0.9.0 make an event's token."""
        payload = self.payloads.encode(message := self.message(given), {})
        return {sorted_form(message, payload, self.payloads), payload[2]} - {b""}

    def replayed(self, given):
        payload = self.payloads.encode(message := self.message(given), {})
        return self.published(given) | set(earlier_forms(message, payload, self.payloads))

    def called(self, payload):
        message = self.payloads.decode(*payload)
        return {*forms_of(message, self.payloads)[1], *senders_forms(message, payload, self.payloads)}


each_kind = pytest.mark.parametrize("make_class", [dataclass_with, model_with])


@given(st.lists(values, min_size=8, max_size=24))
@example([*LEAVES, *(wrap([leaf]) for leaf in LEAVES for wrap in (list, tuple, frozenset, Box, Bag))])
@example([kind(items) for kind in (list, tuple, OrderedDict) for items in permutations([("a", 1), ("b", 1)])])
def test_unequal_values_beside_a_set_never_share_a_form(contents):
    payloads, seen = PayloadRegistry(), {}
    for content in contents:
        message = [content, {"a", "b"}]
        form, _ = forms_of(message, payloads)[1]
        assert seen.setdefault(form, content) == content
        assert content == contents[0] or not are_same_messages([content], contents[:1], payloads)


@each_kind
@given(names=field_names, earlier=st.lists(arguments, min_size=3, max_size=6), change=arguments)
def test_replayed_event_never_matches_one_with_other_values(make_class, names, earlier, change):
    old, new = Release(make_class, names), Release(make_class, [*names, *(one for one in FIELDS if one not in names)])
    # Each differs from an earlier event in at most one field.
    for later in (earlier[0] | {name: value} for name, value in change.items()):
        forms = new.replayed(later)
        for release, first in ((release, first) for release in (old, new) for first in earlier):
            assert release.values(first) == new.values(later) or not forms & release.published(first)


@each_kind
@given(order=st.permutations(list(FIELDS)), names=field_names, given=arguments)
def test_replayed_event_matches_after_fields_are_added(make_class, order, names, given):
    old, new = Release(make_class, [name for name in order if name in names]), Release(make_class, order)
    given = {name: value for name, value in given.items() if name in names}
    assert old.published(given) <= new.replayed(given)


@each_kind
@given(names=field_names, first=arguments, change=arguments)
def test_retried_call_matches_after_fields_are_added_and_no_other_does(make_class, names, first, change):
    old, new = Release(make_class, names), Release(make_class, list(FIELDS))
    payload = old.payloads.encode(old.message(first), {})
    stored = old.called(payload)
    assert stored & new.called(payload)
    for later in (first | {name: value} for name, value in change.items()):
        if old.values(first) != new.values(later):
            assert not stored & new.called(new.payloads.encode(new.message(later), {}))


@given(st.lists(st.sampled_from("abc"), unique=True), st.permutations("xyz"))
def test_only_the_lists_that_were_sets_are_sorted(steps, tags):
    original = {"steps": steps, "tags": set(tags), 1: (steps, frozenset(tags))}
    data = {"steps": steps, "tags": tags, "1": [steps, tags]}
    assert with_sorted_sets(data, original) == {"steps": steps, "tags": list("xyz"), "1": [steps, list("xyz")]}
