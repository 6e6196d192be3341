"""Exceptions to the wire and back, also those that hostile bytes describe."""

from __future__ import annotations

import asyncio
import builtins
import json
import pickle
import sys
import tracemalloc
from decimal import Decimal
from http import HTTPStatus
from typing import Any, Self

import autogen_core.exceptions
import msgspec
import pytest
from autogen_core.exceptions import CantHandleException, MessageDroppedException, UndeliverableException
from autogen_core.tool_agent import (
    InvalidToolArgumentsException,
    ToolException,
    ToolExecutionException,
    ToolNotFoundException,
)
from pydantic import SecretStr, TypeAdapter, ValidationError

from zmqagents import errors
from zmqagents.errors import CallTimeoutError, MessageTooLargeError, PeerLost, RemoteCallError, SerializationError
from zmqagents.protocol.agents.arrivals import HELD_TOO_LONG
from zmqagents.protocol.wire.frames import Error, ErrorCode
from zmqagents.runtime.durable.store.storage import Codec
from zmqagents.runtime.serialization.exceptions import (
    MAX_DETAIL_BYTES,
    MAX_TEXT_CHARS,
    ExceptionRegistry,
    from_wire,
    wire_text,
)
from zmqagents.runtime.serialization.failures import dump_failure, load_failure
from zmqagents.runtime.serialization.registry import PayloadRegistry

EXCEPTIONS = [
    value
    for module in (builtins, autogen_core.exceptions, errors)
    for value in vars(module).values()
    if isinstance(value, type) and issubclass(value, BaseException)
]
STEERING = (KeyboardInterrupt, SystemExit, GeneratorExit, StopIteration, StopAsyncIteration)


class ShopError(Exception):
    """A user's exception."""


class PickyError(Exception):
    """A user's exception that can't be rebuilt from its ``args``."""

    def __new__(cls, *args: Any) -> Self:
        if args:
            raise RuntimeError("not like this")
        return super().__new__(cls)


def raised(error: BaseException, cause: BaseException) -> BaseException:
    """The error with a traceback, as if raised after its cause."""
    try:
        try:
            raise cause
        except BaseException as caught:
            raise error from caught
    except BaseException as caught:  # noqa: BLE001 - it is what was given
        return caught


def round_trip(error: BaseException, *registered: type[BaseException], max_bytes: int = MAX_DETAIL_BYTES) -> Any:
    """The exception as its receiver decodes it."""
    frame = ExceptionRegistry().encode(7, ErrorCode.RAISED, error, max_bytes)
    assert frame.call_id == 7
    assert len(frame.payload) <= max_bytes
    return ExceptionRegistry(registered).decode(frame, "node-1")


def hostile(name: str, **detail: Any) -> BaseException:
    """The exception that a registry decodes from that name and detail."""
    frame = Error(7, ErrorCode.RAISED, name, "text", json.dumps(detail).encode())
    return ExceptionRegistry().decode(frame, "mallory")


def blank_instance(cls: type[BaseException]) -> BaseException | None:
    """An instance without a text, where the class allows that."""
    try:
        return cls()
    except TypeError:
        return None


@pytest.mark.parametrize(
    "cls", [cls for cls in EXCEPTIONS if blank_instance(cls) is not None], ids=lambda cls: cls.__name__
)
def test_exception_without_a_text_keeps_its_class_unless_it_is_for_control_flow(cls: type[BaseException]) -> None:
    error = round_trip(cls())
    assert type(error) is (RemoteCallError if issubclass(cls, STEERING) else cls)


def test_users_exception_keeps_its_class_only_where_that_is_registered() -> None:
    assert type(round_trip(ShopError("sold out"), ShopError)) is ShopError
    error = round_trip(ShopError("sold out"))
    assert isinstance(error, RemoteCallError)
    assert (error.type_name.rpartition(".")[2], error.message, error.peer) == ("ShopError", "sold out", "node-1")


@pytest.mark.parametrize(
    "cls", [ToolException, InvalidToolArgumentsException, ToolExecutionException, ToolNotFoundException]
)
def test_exception_of_a_tool_agent_keeps_its_class(cls: type[ToolException]) -> None:
    error = round_trip(cls("7", "which?", "tool"))

    assert type(error) is cls
    assert vars(error) == {"call_id": "7", "content": "which?", "name": "tool"}


def test_own_exception_keeps_its_attributes() -> None:
    error = round_trip(MessageTooLargeError(5, 3))
    assert type(error) is MessageTooLargeError
    assert (error.size_bytes, error.limit_bytes, str(error)) == (5, 3, str(MessageTooLargeError(5, 3)))


@pytest.mark.parametrize("cls", [SystemExit, type("Exit", (SystemExit,), {}), int, "ValueError"])
def test_control_flow_exceptions_and_other_objects_cannot_be_registered(cls: Any) -> None:
    with pytest.raises(errors.ConfigError, match="can't be registered"):
        ExceptionRegistry([cls])


def test_class_that_cannot_be_rebuilt_arrives_as_remote_call_error() -> None:
    error = PickyError()
    error.args = ("x",)
    assert isinstance(round_trip(error, PickyError), RemoteCallError)


def test_exception_group_arrives_with_the_tracebacks_of_its_members() -> None:
    group: Any = vars(builtins)["ExceptionGroup"]
    error = round_trip(group("several", [ValueError("one"), KeyError("two")]))
    assert isinstance(error, RemoteCallError)
    assert "ValueError: one" in (error.remote_traceback or "")


def test_notes_are_preserved() -> None:
    error: Any = ValueError("x")
    error.add_note("look here")
    assert "look here" in round_trip(error).__notes__


def test_only_attributes_that_json_cannot_represent_are_omitted() -> None:
    error = ShopError("x")
    error.order, error.handle = 7, object()  # type: ignore[attr-defined]
    copy = round_trip(error, ShopError)
    assert copy.order == 7
    assert not hasattr(copy, "handle")


@pytest.mark.parametrize("max_bytes", [10, 100, 1_000, 10_000])
@pytest.mark.parametrize("text", ["x" * 100_000, "ü\U0001f600" * 50_000], ids=["ascii", "wide"])
def test_detail_fits_the_limit_and_the_class_survives(text: str, max_bytes: int) -> None:
    error = round_trip(ValueError(text), max_bytes=max_bytes)
    assert type(error) is ValueError
    assert str(error) == text[:MAX_TEXT_CHARS]


def test_long_traceback_is_truncated_at_its_start() -> None:
    def dig(depth: int) -> None:
        if not depth:
            raise ValueError("at the bottom")
        dig(depth - 1)

    with pytest.raises(ValueError, match="bottom") as raised:
        dig(300)
    error = round_trip(raised.value, max_bytes=20_000)
    assert "at the bottom" in str(error.__cause__)


@pytest.mark.parametrize("text", ["x" * 10_000_000, "line\n" * 2_000_000], ids=["one line", "lines"])
def test_long_text_is_truncated_and_the_traceback_still_shows_the_location(text: str) -> None:
    error = raised(ValueError(text), ShopError(text))
    tracemalloc.start()
    try:
        frame = ExceptionRegistry().encode(7, ErrorCode.RAISED, error)
        _, most_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert most_bytes < len(text) / 5
    trace = str(ExceptionRegistry().decode(frame, "node-1").__cause__)
    assert trace.count("in raised") == 2
    assert trace.count("... (10,000,000 characters)") == 2


@pytest.mark.parametrize("value", [b"x" * 2_000_000, ["x" * 1_000] * 2_000, {"x": [1] * 2_000_000}])
def test_only_the_oversized_attribute_is_omitted(value: Any) -> None:
    error = ShopError("x")
    error.order, error.data = 7, value  # type: ignore[attr-defined]
    assert vars(round_trip(error, ShopError)) == {"order": 7}


class SoldOutError(ShopError, KeyError):
    """Unknown to every reader."""


class MissingFileError(FileNotFoundError):
    """Unknown to every reader."""


def relayed(error, relays, *registered):
    """The exception behind processes that have registered nothing."""
    for _ in range(relays):
        error = round_trip(error)
    return round_trip(error, *registered)


@pytest.mark.parametrize("relays", [0, 2])
class TestBaseClasses:
    def test_unknown_exception_matches_all_its_known_bases(self, relays):
        sent = SoldOutError("tea")
        sent.order = 7
        error = relayed(sent, relays, ShopError)
        for each in (error, pickle.loads(pickle.dumps(error))):
            assert all(isinstance(each, cls) for cls in (ShopError, KeyError, RemoteCallError))
            assert (each.args, each.order, str(each)) == (("tea",), 7, f"{__name__}.SoldOutError: 'tea'")

    def test_os_error_keeps_its_number_and_file(self, relays):
        error = relayed(MissingFileError(2, "gone", "a.txt"), relays)
        assert isinstance(error, FileNotFoundError)
        assert (error.errno, error.filename) == (2, "a.txt")

    def test_validation_error_keeps_its_errors(self, relays):
        with pytest.raises(ValidationError) as caught:
            TypeAdapter(list[int]).validate_python(["many"])
        error = relayed(caught.value, relays)
        assert isinstance(error, ValidationError)
        assert isinstance(error, RemoteCallError)
        assert [(line["type"], line["loc"]) for line in error.errors()] == [("int_parsing", (0,))]

    def test_base_that_cannot_be_built_is_skipped(self, relays):
        sent = type("Fussy", (PickyError, ValueError), {})()
        sent.args = ("x",)
        assert isinstance(relayed(sent, relays, PickyError), ValueError)

    def test_group_keeps_its_members(self, relays):
        group = vars(builtins)["ExceptionGroup"]
        error = relayed(group("several", [ValueError("one"), group("inner", [SoldOutError("two")])]), relays)
        matching, others = error.split(KeyError)
        assert matching.exceptions[0].exceptions[0].args == ("two",)
        assert list(map(repr, others.exceptions)) == ["ValueError('one')"]


def test_base_classes_survive_when_the_detail_is_shortened():
    assert isinstance(round_trip(SoldOutError("x" * 100_000), max_bytes=1_000), KeyError)


# -- hostile ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "name", ["os.system", "subprocess.CalledProcessError", "eval", "int", "builtins.eval", "", "."]
)
def test_unregistered_name_is_never_resolved(name: str) -> None:
    loaded = set(sys.modules)
    error = hostile(name, args=["rm -rf /"])
    assert isinstance(error, RemoteCallError)
    assert error.type_name == name
    assert set(sys.modules) == loaded


@pytest.mark.parametrize("cls", [*STEERING, asyncio.CancelledError])
def test_control_flow_exception_is_not_raised(cls: type[BaseException]) -> None:
    assert isinstance(hostile(f"{cls.__module__}.{cls.__name__}", args=[]), RemoteCallError)


@pytest.mark.parametrize(
    "detail",
    [
        {"args": "no list"},
        {"args": [{"base64": "not base64!"}]},
        {"args": [{"base64": 5}]},
        {"args": [[[[]]]], "attributes": [1]},
        {"attributes": {"__class__": "int", "__notes__": 5, "args": 7}},
        {"notes": "no list"},
        {"notes": [{"a": 1}]},
        {"traceback": 5},
        {"classes": ["SystemExit", 5, "OSError", "SyntaxError", "ExceptionGroup"], "members": [5]},
        {"origin": 5},
    ],
)
@pytest.mark.parametrize("name", ["ValueError", "OSError", "UnicodeDecodeError", "ImportError", "KeyError", "a.B"])
def test_invalid_detail_still_gives_an_exception(name: str, detail: dict[str, Any]) -> None:
    error = hostile(name, **detail)
    assert isinstance(error, Exception)
    assert isinstance(str(error), str)


@pytest.mark.parametrize("payload", [b"", b"{", b"[1]", b"\xff", b"[" * 100_000])
def test_detail_that_is_no_json_object_still_gives_an_exception(payload: bytes) -> None:
    error = ExceptionRegistry().decode(Error(7, ErrorCode.RAISED, "ValueError", "text", payload), "mallory")
    assert (type(error), str(error)) == (ValueError, "text")


# -- the other ends of a call ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("code", "cls", "text"),
    [
        (
            ErrorCode.UNDELIVERABLE,
            UndeliverableException,
            "worker/a could not be reached: node-1 does not host it. why",
        ),
        (ErrorCode.CANCELLED, PeerLost, "whether the handler ran is unknown"),
        (ErrorCode.DEADLINE, CallTimeoutError, "worker/a was reached after the call's deadline"),
        (ErrorCode.DROPPED, MessageDroppedException, "why"),
        (ErrorCode.UNREADABLE, SerializationError, "why (on node-1)"),
        (ErrorCode.UNSERIALIZABLE, SerializationError, "why (on node-1)"),
        (99, RemoteCallError, "why"),
    ],
)
def test_error_code_determines_the_exception(code: int, cls: type[BaseException], text: str) -> None:
    error = from_wire(ExceptionRegistry(), Error(7, code, "", "why", b""), "worker/a", "node-1")
    assert type(error) is cls
    assert text in str(error)


def test_call_that_its_host_has_held_for_too_long_is_undeliverable() -> None:
    error = from_wire(ExceptionRegistry(), Error(7, ErrorCode.DEADLINE, HELD_TOO_LONG, "why", b""), "worker/a", "one")
    assert type(error) is UndeliverableException
    assert "worker/a could not be reached: why." in str(error)


def test_remote_exceptions_of_the_delivery_itself_keep_their_class() -> None:
    assert type(round_trip(PeerLost("gone"))) is PeerLost
    assert type(round_trip(CantHandleException("not me"))) is CantHandleException


@pytest.mark.parametrize(
    ("subject", "text"),
    [
        ("plain", "plain"),
        (ValueError("x"), "x"),
        ("lone \ud800", r"lone \ud800"),
        ("x" * 10_000, "x" * MAX_TEXT_CHARS),
    ],
)
def test_text_for_the_wire_is_bounded_and_can_be_encoded(subject: object, text: str) -> None:
    assert wire_text(subject) == text
    wire_text(subject).encode()


class OverdrawnError(Exception):
    def __init__(self, amount):
        self.amount = amount

    def __str__(self):
        return f"{self.amount} is missing"


class WrappingError(Exception):
    def __str__(self):
        return f"{self.__cause__.amount} is missing" if self.__cause__ else "unknown"


@pytest.mark.parametrize("error", [OverdrawnError(Decimal("1.50")), raised(WrappingError(), OverdrawnError("1.50"))])
def test_exception_whose_text_needs_a_lost_value_prints_the_senders_text(error):
    arrived = round_trip(error, type(error))
    for copy in (arrived, round_trip(arrived, type(error))):
        assert isinstance(copy, type(error))
        assert str(copy).endswith("1.50 is missing")


def test_replayed_exception_keeps_its_class_if_its_text_needs_a_stored_value():
    replayed = load_failure(dump_failure(OverdrawnError(Decimal("1.50"))))
    assert (type(replayed), str(replayed)) == (OverdrawnError, "1.50 is missing")


def test_group_of_the_backport_to_python_3_10_arrives_as_the_built_in_one():
    backported = type("ExceptionGroup", (ExceptionGroup,), {"__module__": "exceptiongroup"})
    frame = ExceptionRegistry().encode(1, ErrorCode.RAISED, backported("several", [KeyError("two")]))
    detail = json.loads(frame.payload) | {"classes": ["exceptiongroup.ExceptionGroup", "Exception"]}
    error = ExceptionRegistry().decode(msgspec.structs.replace(frame, payload=json.dumps(detail).encode()), "peer")
    assert isinstance(error, ExceptionGroup)
    assert list(map(repr, error.exceptions)) == ["KeyError('two')"]


# -- values that JSON changes

CHANGED_BY_JSON = [("B", 4), {17: 2}, {1: "a", "1": "b", None: 0, 2.5: [()]}, [{"at": (1, (2,))}], HTTPStatus.GONE]


def with_stock(error: BaseException, value: Any) -> BaseException:
    vars(error)["stock"] = value
    return error


class RestockError(ShopError):
    """A subclass that no receiver has registered."""


@pytest.mark.parametrize("value", CHANGED_BY_JSON, ids=repr)
@pytest.mark.parametrize("cls", [ShopError, RestockError])
def test_arguments_and_attributes_keep_their_keys_and_tuples(cls: type[Exception], value: Any) -> None:
    error = with_stock(cls(value, b"\xff"), value)
    relayed = round_trip(round_trip(error), ShopError)
    [member] = round_trip(ExceptionGroup("several", [error]), ShopError).exceptions
    for received in (round_trip(error, ShopError), relayed, member):
        assert repr((received.args, received.stock)) == repr(((value, b"\xff"), value))


def test_stored_errors_of_a_job_and_a_step_keep_keys_and_tuples() -> None:
    stock = dict.fromkeys(range(1_000), ("B", "x" * 100))  # too large for a step's own form
    codec = Codec(PayloadRegistry(), ExceptionRegistry(), 1 << 22)
    error = with_stock(KeyError("tea"), stock)
    assert vars(codec.decode_error(codec.encode_error(error)))["stock"] == stock
    assert vars(load_failure(dump_failure(error)))["stock"] == stock


@pytest.mark.parametrize("value", [{"hush"}, b"hush", (Decimal(1), "hush"), {1: SecretStr("hush")}], ids=repr)
def test_attribute_that_is_no_json_stays_in_its_process(value: Any) -> None:
    error = with_stock(KeyError("tea"), value)
    assert b"stock" not in ExceptionRegistry().encode(7, ErrorCode.RAISED, error).payload


def test_reader_without_type_trees_gets_plain_json() -> None:
    frame = ExceptionRegistry().encode(7, ErrorCode.RAISED, with_stock(KeyError((1, 2)), {17: (2,)}))
    detail = json.loads(frame.payload)
    assert (detail["args"], detail["attributes"]) == ([[1, 2]], {"stock": {"17": [2]}})


def test_value_whose_type_tree_is_malformed_is_absent() -> None:
    error = hostile("KeyError", args=[1], arg_types=5, attributes={"a": 1, "b": 2}, attribute_types={"a": "tuple"})
    assert (error.args, vars(error)) == (("text",), {"b": 2})


def test_argument_that_looks_like_encoded_bytes_does_not_become_bytes() -> None:
    assert round_trip(ValueError({"base64": "aGk="})).args == ("{'base64': 'aGk='}",)
