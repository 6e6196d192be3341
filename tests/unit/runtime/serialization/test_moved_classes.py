"""Stored data is still readable after a release of the application has moved its classes to another module."""

import sys
from types import ModuleType

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents import RemoteCallError, Retry, SerializationError
from zmqagents.protocol.wire.frames import ErrorCode
from zmqagents.runtime.serialization.exceptions import ExceptionRegistry, ancestry_of
from zmqagents.runtime.serialization.names import subclasses
from zmqagents.runtime.serialization.registry import PayloadRegistry
from zmqagents.runtime.serialization.state import decode_state, encode_state, join_state

SOURCE = """
import enum
from collections import deque
from dataclasses import dataclass
from datetime import date
from typing import Annotated, Any, Generic, NamedTuple, TypeVar
from pydantic import AfterValidator, BaseModel

T = TypeVar("T")

class Step(enum.Enum):
    PAID = "paid"

class Rights(enum.Flag):
    READ = 1
    WRITE = 2

class Span(NamedTuple):
    start: int

@dataclass
class Article:
    step: Step

@dataclass
class Volume(Article):
    pass

class Crate(BaseModel, Generic[T]):
    item: T

class Shipment(BaseModel):
    checked: Annotated[date, AfterValidator(lambda day: day)] | Annotated[Article, AfterValidator(lambda one: one)]

@dataclass
class Basket:
    union: list[Step | Rights | Span | deque[Step] | Article | int]
    base: Article
    anything: Any
    shipment: Shipment

class DeclinedError(ValueError):
    pass

def basket():
    values = [Step.PAID, Rights.READ, Span(1), Volume(Step.PAID)]
    anything = [*values, Crate[Step](item=Step.PAID), Crate[list[Step]](item=[])]
    return Basket([*values, deque([Step.PAID])], Volume(Step.PAID), anything, Shipment(checked=Article(Step.PAID)))
"""


@pytest.fixture
def define(monkeypatch):
    def module_of(name, source=SOURCE, file="/app/module.py"):
        module = ModuleType(name)
        module.__file__ = file
        monkeypatch.setitem(sys.modules, name, module)
        exec(source, vars(module))
        return module

    return module_of


@pytest.fixture(scope="module")
def orders():
    """The application after the move. Its classes outlive a test, so they are defined only once."""
    module = sys.modules["moved_orders"] = ModuleType("moved_orders")
    exec(SOURCE, vars(module))
    yield module
    del sys.modules["moved_orders"]


def before_move(payload):
    assert b"moved_orders" in payload
    return payload.replace(b"moved_orders", b"former_shop")


def stored_enum(key, value):
    return join_state({"a": value}, {"items": {"a": {"type": "enum", "class": key, "value": None, "optional": False}}})


def test_state_finds_moved_enums(orders):
    state = {"step": orders.Step.PAID, "by_rights": {orders.Rights.READ | orders.Rights.WRITE: 1}}
    assert decode_state(before_move(encode_state(state))) == state


def test_message_finds_moved_classes_in_every_position(orders):
    registry = PayloadRegistry()
    name, content_type, payload = registry.encode(orders.basket(), {})
    assert registry.decode(name, content_type, before_move(payload).replace(b" at 0x", b" at 0x1")) == orders.basket()


def test_namesake_enums_are_distinguished_by_value_or_refused(define):
    first = define("first", "import enum\nTier = enum.Enum('Tier', 'A B')")
    second = define("second", "import enum\nTier = enum.Enum('Tier', 'A')")
    assert decode_state(stored_enum("gone:Tier", 2)) == {"a": first.Tier.B}
    assert decode_state(stored_enum("second:Tier", 1)) == {"a": second.Tier.A}
    with pytest.raises(SerializationError, match=r"first\.Tier, second\.Tier"):
        decode_state(stored_enum("gone:Tier", 1))


def test_enum_of_a_library_does_not_replace_a_missing_one(define):
    source = "import enum\nGrade = enum.Enum('Grade', 'A')"
    library = define("library.grades", source, "/lib/site-packages/library/grades.py")
    assert decode_state(stored_enum("library.old:Grade", 1)) == {"a": library.Grade.A}
    for key, value in [("gone:Grade", 1), ("gone:HTTPStatus", 200)]:
        with pytest.raises(SerializationError, match="is not loaded"):
            decode_state(stored_enum(key, value))


def test_enum_of_an_installed_application_is_found(define):
    source = "import enum, autogen_core\nRank = enum.Enum('Rank', 'A')\nclass Shop(autogen_core.RoutedAgent): ..."
    application = define("installed_shop", source, "/lib/site-packages/installed_shop.py")
    assert decode_state(stored_enum("gone:Rank", 1)) == {"a": application.Rank.A}


@pytest.mark.parametrize(("old", "new", "value"), [(b"Step", b"Gone", "paid"), (b"paid", b"lost", "lost")])
def test_lenient_mode_yields_the_value_of_a_missing_member(orders, old, new, value):
    payload = encode_state({"steps": (orders.Step.PAID, orders.Rights.READ)}).replace(old, new)
    with pytest.raises(SerializationError):
        decode_state(payload)
    assert decode_state(payload, lenient=True) == {"steps": (value, orders.Rights.READ)}


def test_stored_exception_is_caught_as_its_moved_class(define, orders):
    error = type("DeclinedError", (ValueError,), {"__module__": "former_shop"})("no", 7)
    frame = ExceptionRegistry().encode(1, ErrorCode.RAISED, error)
    found = ExceptionRegistry([orders.DeclinedError]).decode(frame, "peer")
    assert (isinstance(found, orders.DeclinedError), isinstance(found, RemoteCallError), found.args) == (
        True,
        True,
        ("no", 7),
    )

    define("former_shop").DeclinedError = type(error)  # both exist, so they are different classes
    assert not isinstance(ExceptionRegistry([orders.DeclinedError]).decode(frame, "peer"), orders.DeclinedError)


def test_retry_policy_covers_a_moved_exception(orders):
    relayed = ExceptionRegistry().decode(
        ExceptionRegistry().encode(1, ErrorCode.RAISED, orders.DeclinedError()), "peer"
    )
    for error in (orders.DeclinedError(), relayed):
        aliases = {"former_shop.DeclinedError", "former_shop.OtherError", "requests.ValueError"}
        assert ancestry_of(error, aliases) & aliases == {"former_shop.DeclinedError"}


async def test_job_submitted_before_the_move_is_retried(wired, orders):
    failures = [orders.DeclinedError()]

    class Cashier(RoutedAgent):
        def __init__(self):
            super().__init__("Declines once")

        @rpc
        async def on_order(self, message: str, ctx: MessageContext) -> str:
            if failures:
                raise failures.pop()
            return "paid"

    host = await wired.host(Cashier, state=MemoryRecordStore(RecordData()))
    retry = Retry(on=type("DeclinedError", (ValueError,), {"__module__": "former_shop"}), backoff_s=0.001)
    assert await (await host.submit("tea", AgentId("cashier", "1"), retry=retry)).result() == "paid"


def test_search_for_a_moved_class_passes_one_that_cannot_be_hashed():
    base = type("Base", (), {})
    unhashable = type("Meta", (type,), {"__hash__": None})("Odd", (base,), {})
    assert list(subclasses(base)) == [base, unhashable]
