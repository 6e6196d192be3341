"""A value keeps its digest across replays, processes and deploys that add fields, and no other value gets it."""

import collections
import dataclasses
import datetime as dt
import enum
import functools
import itertools
import pathlib
import types
import uuid
from decimal import Decimal
from functools import partial
from typing import Any
from unittest import mock
from zoneinfo import ZoneInfo

import httpx
import msgspec
import numpy as np
import openai
import pydantic
import pytest

from tests.unit.runtime.durable.steps.scripts import Actor, calls, signalled, warnings_of
from zmqagents import step, wait_for_signal
from zmqagents.runtime.durable.core.entries import Entry
from zmqagents.runtime.durable.replay.digests import (
    Arguments,
    KnownDigests,
    digest_of_message,
    digest_of_value,
    earlier_digests_of_value,
)
from zmqagents.runtime.durable.replay.snapshots import snapshot
from zmqagents.runtime.durable.store.storage import Codec
from zmqagents.runtime.serialization.exceptions import ExceptionRegistry
from zmqagents.runtime.serialization.registry import PayloadRegistry

BERLIN = ZoneInfo("Europe/Berlin")
REQUIRED = object()


def new_codec():
    return Codec(PayloadRegistry(), ExceptionRegistry(), 1 << 20)


def fields_of(defaults, field):
    for name, default in defaults.items():
        if default is REQUIRED:
            yield name, Any, field()
        else:
            yield name, Any, field(default_factory=default) if callable(default) else field(default=default)


def dataclass(name="Order", **defaults):
    return dataclasses.make_dataclass(name, list(fields_of(defaults, dataclasses.field)), kw_only=True)


def model(name="Order", **defaults):
    return pydantic.create_model(name, **{key: (kind, one) for key, kind, one in fields_of(defaults, pydantic.Field)})


def struct(name="Order", **defaults):
    return msgspec.defstruct(name, list(fields_of(defaults, msgspec.field)), kw_only=True, rename="upper", tag=True)


def array_struct(name="Order", **defaults):
    return msgspec.defstruct(name, list(fields_of(defaults, msgspec.field)), kw_only=True, array_like=True)


@pytest.fixture(params=[dataclass, model, struct, array_struct])
def define(request):
    return request.param


def described(call, *stored, is_new=False):
    known, entry = KnownDigests(), Entry("step", (), 0)
    for one in stored:
        known.load(one)
    Arguments(call, None, known).describe(entry, is_concurrent=True, is_new=is_new)
    return entry


def stored_now(value):
    return described(partial(print, value))


def stored_by_0_13_0(value):
    return msgspec.structs.replace(stored_now(value), sparse=b"")


@pytest.fixture(params=[stored_now, stored_by_0_13_0])
def store(request):
    return request.param


def matches(stored, value):
    return described(partial(print, value), stored).arguments == stored.arguments


# -- added fields


NESTINGS = {
    "alone": lambda order: order,
    "in containers": lambda order: {"orders": [(1, order), collections.deque([order])]},
    "by number": lambda order: {1: order},
    "in a model": lambda order: model("Cart", order=REQUIRED)(order=order),
    "in a dataclass": lambda order: dataclass("Cart", order=None)(order=order),
}


@pytest.mark.parametrize("nest", NESTINGS.values(), ids=NESTINGS)
@pytest.mark.parametrize("old", [{}, {"rate": 1.5}], ids=["first", "further"])
def test_new_fields_with_defaults_change_nothing(define, store, nest, old):
    before, after = define(item=REQUIRED, **old), define(note="", item=REQUIRED, **old, tags=list, size=None)
    stored = store(nest(before(item="tea")))
    assert matches(stored, nest(after(item="tea")))
    assert not matches(stored, nest(after(item="tea", note="gift")))
    assert not matches(stored, nest(after(item="milk")))
    assert digest_of_value(nest(before(item="tea"))) == digest_of_value(nest(after(item="tea")))


def test_any_number_of_fields_may_be_added_to_many(define):
    before = define(**{f"field_{number}": None for number in range(0, 60, 2)})
    after = define(**{f"field_{number}": None for number in range(60)})
    assert matches(stored_now(before(field_4=1)), after(field_4=1))


def test_two_fields_in_the_middle_of_thirty_match_an_earlier_release(define):
    before = define(**{f"field_{number}": number for number in range(30) if number not in (3, 17)})
    after = define(**{f"field_{number}": number for number in range(30)})
    assert matches(stored_by_0_13_0(before()), after())


def test_named_tuple_may_gain_a_field(store):
    before, after = collections.namedtuple("Pair", "a b"), collections.namedtuple("Pair", "a b c", defaults=[0])  # noqa: PYI024
    assert matches(store(before(1, 2)), after(1, 2))


def test_new_field_may_be_made_by_a_class_with_defaults(define, store):
    options = define("Options", is_gift=False)
    stored, after = store(define(item="")(item="tea")), define(item="", options=options)
    assert matches(stored, after(item="tea"))
    assert not matches(stored, after(item="tea", options=options(is_gift=True)))


def test_deploy_that_added_a_field_may_be_rolled_back(define):
    assert matches(stored_now(define(item=REQUIRED, note="")(item="tea")), define(item=REQUIRED)(item="tea"))


def test_stored_value_matches_after_its_default_has_changed(define, store):
    stored, after = store(define(size=1)()), define(size=2)
    assert matches(stored, after(size=1))
    assert not matches(stored, after(size=3))


def test_varying_default_counts_unless_its_field_is_new(define, store):
    after = define(item=REQUIRED, id=uuid.uuid4)
    assert matches(store(define(item=REQUIRED)(item="tea")), after(item="tea"))
    assert not matches(store(after(item="tea")), after(item="tea"))


def test_factory_of_a_default_is_never_called(define):
    numbers = itertools.count()
    order = define(number=lambda: next(numbers))()
    assert not matches(stored_by_0_13_0([7]), order)
    assert next(numbers) == 1


def test_values_that_differ_only_in_their_defaults_or_fields_stay_apart(define, store):
    assert not matches(store(define("Approve", kind="approve")()), define("Reject", kind="reject")())
    move = define(left=0, right=0)
    assert not matches(store(move(left=1)), move(right=1))
    assert not matches(store(move()), move(left=False))
    assert digest_of_value(move(left=1)) != digest_of_value(move(right=1))


def test_new_step_takes_the_digest_of_a_stored_one_so_that_the_next_replay_matches_both(define, store):
    stored, call = store(define(item=REQUIRED)(item="tea")), partial(print, define(item=REQUIRED, note="")(item="tea"))
    known, entries = KnownDigests(), [Entry("step", (), 0), Entry("step", (), 0)]
    known.load(stored)
    for entry, is_new in zip(entries, (False, True), strict=True):
        Arguments(call, None, known).describe(entry, is_concurrent=False, is_new=is_new)
    assert described(call, stored, entries[1]).arguments == stored.arguments == entries[1].arguments


def capturing(order):
    return lambda: order


def test_captured_variable_of_a_concurrent_step_may_gain_a_field(define, store):
    stored = described(capturing(define(item="")(item="tea")))
    if store is stored_by_0_13_0:
        stored.sparse = b""
    assert described(capturing(define(item="", note="")(item="tea")), stored).closure == stored.closure != b""


@pytest.mark.parametrize("key", ["plain", pydantic.SecretStr("opaque")])
@pytest.mark.parametrize("is_of_0_13_0", [False, True])
def test_message_may_gain_a_field(key, is_of_0_13_0):
    before, after = model(key=REQUIRED, rate=1.5), model(key=REQUIRED, note="", rate=1.5)
    known = KnownDigests()
    digest = digest_of_message(before(key=key), new_codec(), known)
    sparse = b"" if is_of_0_13_0 else known.sparse_of_messages[digest]
    known.load(Entry("note", (), 0, arguments=digest, sparse=sparse))
    assert digest_of_message(after(key=key), new_codec(), known) == digest
    assert digest_of_message(after(key=pydantic.SecretStr("other")), new_codec(), known) != digest


def test_digests_are_those_of_release_0_13_0():
    digests = {dataclass: "c675c0f619607ea4", model: "7ba97cde4e3324b9", struct: "bf7393ed2003def9"}
    for define, digest in digests.items():
        order = define(item=REQUIRED, rate=1.5)(item="tea")
        assert stored_now(order).arguments.hex() == next(earlier_digests_of_value([[order], {}])).hex() == digest
        grown = define(item=REQUIRED, note="", rate=1.5)(item="tea")
        assert bytes.fromhex(digest) in earlier_digests_of_value([[grown], {}])


async def test_waiting_job_continues_after_its_argument_has_gained_fields(host):
    before, after = model(item=REQUIRED, rate=1.5), model(item=REQUIRED, note="", rate=1.5, tags=list)

    async def ordering(_):
        await step("order", str, (before if calls["ordering"] == 1 else after)(item="tea"))
        await wait_for_signal("go")

    assert await warnings_of(await signalled(host, ordering)) == ()
    assert calls["ordering"] == 2


# -- replayed results


class Size(enum.Enum):
    SMALL = "small"


class Visit(pydantic.BaseModel):
    at: dt.datetime = dt.datetime(2027, 1, 1, tzinfo=dt.UTC)
    price: float = 1
    size: Size = Size.SMALL
    seats: tuple[int, ...] = ()
    by_room: dict[int, dt.datetime] = {}
    groups: set[frozenset[str]] = set()
    total: Decimal = 0


@dataclasses.dataclass
class Booking:
    price: float = 1
    by_room: dict[int, float] = dataclasses.field(default_factory=dict)
    seats: list[int] = ()


NINE = dt.datetime(2027, 3, 25, 9, tzinfo=BERLIN)
NINE_WITH_OFFSET = dt.datetime.fromisoformat(NINE.isoformat())
TIMES = [
    dt.datetime(2027, 10, 31, 2, 30, tzinfo=BERLIN, fold=1),
    dt.datetime(2027, 10, 31, 2, 30, fold=1),  # noqa: DTZ001
    dt.datetime(2027, 3, 25, tzinfo=dt.UTC),
    dt.datetime(2027, 3, 25, tzinfo=dt.timezone(dt.timedelta(hours=2), "Helsinki")),
]
RESULTS = [
    *(np.float64(1.5), np.int64(3), np.True_, np.str_("tea"), [np.float64(1.5)], Booking(price=np.float64(1.5))),
    (1, [2.0, (3,)], {"b": 0.1, "a": -0.0}, float("inf")),
    {frozenset("ab"), frozenset("cd"), frozenset("ef")},
    {(1, "a"): Decimal("1.50"), Size.SMALL: {1, "a"}},
    *TIMES,
    *({1: time} for time in TIMES),
    *(Visit(at=time, by_room={1: time}) for time in TIMES),
    Visit(),
    Visit(price=2, seats=[1], groups={frozenset("ab"), frozenset("cd")}, total=Decimal("1.50")),
    Booking(),
    Booking(price=2, by_room={1: 2}),
    collections.Counter("tea"),
    collections.OrderedDict(b=1, a=2),
]


@pytest.mark.parametrize("result", RESULTS, ids=lambda result: type(result).__name__)
def test_replayed_result_hashes_as_the_original(result):
    codec = new_codec()
    replayed = codec.decode_own(codec.encode_own(result)[0], __name__)
    assert matches(stored_now(snapshot(result)), replayed)
    assert digest_of_value(snapshot(result)) == digest_of_value(replayed)


@pytest.mark.parametrize(
    ("original", "replayed", "digest"),
    [
        (NINE, NINE_WITH_OFFSET, "55ff1ebd6f135af5"),
        ({1: NINE}, {1: NINE_WITH_OFFSET}, "ea98cd1a5f5771bb"),
        (
            {1: TIMES[2]},
            {1: pydantic.TypeAdapter(dt.datetime).validate_python("2027-03-25T00:00Z")},
            "6ef4e5fd6fd81c2f",
        ),
        ({1: 2}, {1: 2.0}, "57d394945d46d2e6"),
        ([0], [Decimal(0)], "0670994c30c6ca1a"),
        (np.int64(3), 3, "7f80b6f6e1e1640a"),
        (np.float64(1.5), 1.5, "ac88c86f4774028b"),
        ([np.float64(1.5)], [1.5], "1df48c6f56a30a16"),
    ],
    ids=repr,
)
def test_result_that_release_0_13_0_has_stored_inexactly_matches_as_an_argument(original, replayed, digest):
    stored = Entry("step", (), 0, arguments=bytes.fromhex(digest))
    assert matches(stored, original)
    assert matches(stored, replayed)
    assert not matches(stored, {1: NINE_WITH_OFFSET + dt.timedelta(hours=1)})


def test_set_of_sets_has_one_digest_in_any_order():
    # These collide in a small table, so the order of insertion decides, as another hash seed would.
    sets = [frozenset([number]) for number in range(64)]
    first, second = next(pair for pair in itertools.combinations(sets, 2) if list({*pair}) != list({*pair[::-1]}))
    assert matches(stored_now({first, second}), {second, first})
    assert digest_of_value({first, second}) == digest_of_value({second, first})


# -- plain objects


class Customer:
    def __init__(self, name, **others):
        self.name = name
        self._token = uuid.uuid4()
        self.client = object()
        vars(self).update(others)

    @property
    def balance(self):
        pytest.fail("a property has run")

    @functools.cached_property
    def history(self):
        return ["loaded"]

    def bill(self, *_):
        pass


class Slotted:
    __slots__ = ("name", "unset")

    def __init__(self, name):
        self.name = name


@dataclasses.dataclass
class Account:
    name: str

    def bill(self):
        pass


CALLS = {
    "argument": lambda name: partial(print, Customer(name)),
    "keyword": lambda name: partial(print, end=Slotted(name)),
    "in containers": lambda name: partial(print, {"to": [Account(types.SimpleNamespace(name=name))]}),
    "in a set": lambda name: partial(print, {Customer(one) for one in (name, *"abcdefg")}),
    "method": lambda name: Customer(name).bill,
    "method with scalars": lambda name: partial(Customer(name).bill, 20),
    "method with a list": lambda name: partial(Customer(name).bill, [20]),
    "method as an argument": lambda name: partial(print, Customer(name).bill),
    "method of a dataclass": lambda name: Account(name).bill,
    "method of a path": lambda name: pathlib.Path(name).exists,
    "nested data": lambda name: partial(print, Customer("", orders={1: [Account(name), object()]})),
    "beside large data": lambda name: partial(print, Customer(name, rows=list(range(10**5)), text="x" * 10**6)),
}


@pytest.mark.parametrize("call_of", CALLS.values(), ids=CALLS)
def test_plain_objects_are_told_apart_by_their_attributes_only(call_of):
    ann, ann_again, bob = (described(call_of(name)) for name in ("ann", "ann", "bob"))
    assert ann.attributes == ann_again.attributes != bob.attributes
    assert ann.arguments == bob.arguments


def test_captured_object_is_listed():
    customer = Customer("ann")
    arguments, entry = Arguments(lambda: customer.bill(), None), Entry("step", (), 0)  # noqa: PLW0108
    arguments.describe(entry, is_concurrent=False)
    assert (arguments.objects, entry.attributes) == ([customer], described(customer.bill).attributes)


def test_order_of_objects_counts():
    ann, bob = Customer("ann"), Customer("bob")
    assert described(partial(print, ann, bob)).attributes != described(partial(print, bob, ann)).attributes


def test_caches_empty_attributes_and_records_of_calls_are_ignored():
    used, called = Customer("ann", is_vip=False, notes=[]), mock.Mock()
    assert used.history
    called.bill(20)
    assert described(used.bill).attributes == described(Customer("ann").bill).attributes
    assert described(partial(print, called)).attributes == described(partial(print, mock.Mock())).attributes


def test_clients_agents_and_code_are_no_plain_objects():
    with httpx.Client() as client, openai.OpenAI(api_key="none", base_url="http://127.0.0.1:1") as sdk:
        agent = object.__new__(Actor)
        for value in (client, sdk.models.list, agent, agent.send_message, httpx, Customer, matches, [].append, {1: 2}):
            for call in (partial(print, value), partial(value if callable(value) else print, 1)):
                arguments, entry = Arguments(call, None), Entry("step", (), 0)
                arguments.describe(entry, is_concurrent=False)
                assert (arguments.objects, entry.attributes) == ([], b"")
