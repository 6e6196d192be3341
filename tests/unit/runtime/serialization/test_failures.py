"""A stored failure comes back as the same class, with the same ``executed``, attributes, causes and members."""

import asyncio
import gc
import importlib
import json

import pydantic
import pytest
from autogen_core.exceptions import CantHandleException, MessageDroppedException

from zmqagents import errors
from zmqagents.protocol.wire.frames import ErrorCode
from zmqagents.runtime.serialization import exceptions
from zmqagents.runtime.serialization.exceptions import AgentNotFound, ExceptionRegistry, InstanceNotFound, ancestry_of
from zmqagents.runtime.serialization.failures import dump_failure, load_failure, members_of
from zmqagents.state.engine import FullError


class DeclinedError(ValueError):
    def __init__(self, card, reason):
        super().__init__(f"{card}: {reason}")
        self.card = card


class SlottedError(Exception):
    __slots__ = ("code",)

    def __init__(self, code):
        self.code = code


def remote(error):
    return ExceptionRegistry().decode(ExceptionRegistry().encode(0, ErrorCode.RAISED, error), "worker")


def caused(error, cause):
    error.__cause__ = cause
    return error


def raised_by(function, *args):
    with pytest.raises(Exception) as raised:  # noqa: PT011
        function(*args)
    return raised.value


def replayed(error):
    return load_failure(json.loads(json.dumps(dump_failure(error))))


def replayed_from_0_13_0(error):
    stored = dump_failure(error)
    return load_failure({key: stored[key] for key in ("name", "text", "detail", "classes", "values")})


def traits_of(error):
    names = ("executed", "committed", "peer", "card", "code", "name", "type_name", "size_bytes")
    attributes = [getattr(error, name, "missing") for name in names]
    cause = None if isinstance(error.__cause__, exceptions.RemoteTraceback) else error.__cause__
    members = list(map(traits_of, members_of(error)))
    return type(error), str(error), attributes, ancestry_of(error), cause and traits_of(cause), members


OF_CALLS = [
    exceptions.mark_unavailable(AgentNotFound("nobody hosts payments"), "payments"),
    InstanceNotFound("nobody has payments/eu"),
    exceptions.undeliverable("it has left", "payments/eu", "worker"),
    exceptions.unreachable("payments/eu", "worker", "no route", in_doubt="It may have run"),
    exceptions.peer_lost("payments/eu", "worker"),
    exceptions.cancelled_itself(asyncio.CancelledError()),
    errors.CallTimeoutError("late", executed=False),
    errors.BackpressureError("full"),
    errors.StateStoreError("not stored", executed=True, committed=False),
    errors.MessageTooLargeError(2, 1),
    FullError("the disk is full"),
    CantHandleException("no handler"),
    MessageDroppedException(),
    DeclinedError("visa", "expired"),
    remote(DeclinedError("visa", "expired")),
    remote(AgentNotFound("nobody hosts the bank")),
    remote(SystemExit(1)),
    remote(ExceptionGroup("both", [KeyError("tea"), DeclinedError("visa", "expired")])),
    raised_by(json.loads, "tea"),
    ExceptionGroup("outer", [AgentNotFound("nobody"), ExceptionGroup("inner", [DeclinedError("visa", "expired")])]),
]
OTHERS = [
    caused(errors.StateStoreError("not stored", executed=True), FullError("the disk is full")),
    caused(RuntimeError("coroutine raised StopIteration"), StopIteration(3)),
    ExceptionGroup("namesakes", [AgentNotFound("no type"), InstanceNotFound("no instance")]),
    ExceptionGroup("with causes", [caused(KeyError("tea"), SlottedError(7)), remote(DeclinedError("visa", "expired"))]),
    ExceptionGroup("many", [KeyError(number) for number in range(100)]),
    BaseExceptionGroup("cancelled", [asyncio.CancelledError(), KeyError("tea")]),
    StopAsyncIteration("done"),
    SlottedError(7),
    raised_by(importlib.import_module, "absent_module"),
]


@pytest.mark.parametrize("error", [*OF_CALLS, *OTHERS], ids=lambda error: repr(error)[:40])
def test_failure_comes_back_the_same_also_when_it_is_stored_again(error):
    assert traits_of(replayed(error)) == traits_of(error) == traits_of(replayed(replayed(error)))


@pytest.mark.parametrize("error", OF_CALLS, ids=lambda error: repr(error)[:40])
def test_failure_of_an_earlier_release_comes_back_the_same(error):
    assert traits_of(replayed_from_0_13_0(error)) == traits_of(error)


def test_validation_error_is_no_remote_call_error():
    error = raised_by(pydantic.TypeAdapter(int).validate_python, "tea")
    for copy in (replayed(error), replayed(replayed(error))):
        assert isinstance(copy, pydantic.ValidationError)
        assert (str(copy), copy.errors()[0]["type"], hasattr(copy, "executed")) == (str(error), "int_parsing", False)


def define_local():
    class LocalError(DeclinedError):
        pass

    return LocalError


def test_local_class_comes_back_as_its_latest_definition():
    stored, latest = dump_failure(define_local()("visa", "expired")), define_local()
    assert type(load_failure(stored)) is latest


def test_class_that_is_not_loaded_gets_a_stand_in_until_it_is():
    error = define_local()("visa", "expired")
    stored, ancestry = dump_failure(error), ancestry_of(error)
    del error
    gc.collect()
    copy = load_failure(stored)
    assert (type(copy).__name__, type(copy).__bases__) == ("LocalError", (DeclinedError,))
    assert (str(copy), copy.card, hasattr(copy, "executed")) == ("visa: expired", "visa", False)
    assert ancestry <= ancestry_of(copy)
    loaded = define_local()
    assert type(replayed(copy)) is loaded
