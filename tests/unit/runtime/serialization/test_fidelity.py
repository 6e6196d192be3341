"""A value arrives equal, or its sender gets an error that names the field."""

import datetime as dt
import json
import math
import sys
import traceback
from dataclasses import dataclass, field, make_dataclass
from pathlib import Path
from typing import Annotated, Any, NamedTuple
from uuid import UUID

import numpy as np
import pytest
from autogen_core import AgentId, FunctionCall, UnknownPayload
from autogen_core.models import FunctionExecutionResult, UserMessage
from pydantic import (
    AfterValidator,
    BaseModel,
    ConfigDict,
    Field,
    Json,
    PlainSerializer,
    Secret,
    SecretBytes,
    SecretStr,
    computed_field,
    create_model,
    field_serializer,
)
from typing_extensions import TypedDict

from zmqagents.errors import SerializationError
from zmqagents.runtime.serialization import MsgpackSerializer
from zmqagents.runtime.serialization.content_types import JSON
from zmqagents.runtime.serialization.registry import PayloadRegistry
from zmqagents.runtime.serialization.sameness import forms_of

PLAIN_ONLY = {"*": [JSON]}
WORD = "made-up"


def arrived(message, cls=None):
    receiver = PayloadRegistry()
    receiver.add_class(cls or type(message))
    return receiver.decode(*PayloadRegistry().encode(message, receiver.readable()))


def in_dataclass(annotation, value):
    return make_dataclass("Holder", [("value", annotation)])(value)


def in_model(annotation, value):
    config = ConfigDict(arbitrary_types_allowed=True)
    return create_model("Holder", __config__=config, value=(annotation, ...))(value=value)


class Options(TypedDict):
    anything: Any


class Pair(NamedTuple):
    anything: Any


class Login(TypedDict):
    word: SecretStr


@dataclass
class Price:
    cents: int
    history: list[int] = field(default_factory=list)

    def __post_init__(self):
        self.cents *= 100
        self.history.append(self.cents)


@dataclass
class OwnInit:
    cents: int

    def __init__(self, euros):
        self.cents = euros * 100


class Swapped(BaseModel):
    a: int = Field(alias="b")
    b: int = Field(alias="a")


class Square(BaseModel, extra="forbid"):
    side: int

    @computed_field
    def area(self) -> int:
        return self.side**2


class Rounded(BaseModel):
    when: dt.datetime

    @field_serializer("when")
    def _day(self, value):
        return value.date()


class Patch(BaseModel):
    name: str | None = None
    parent: Any = Field(None, exclude=True)


SECRETS = [
    (SecretStr, SecretStr(WORD)),
    (SecretBytes, SecretBytes(WORD.encode())),
    (Secret[str], Secret[str](WORD)),
    (dict[str, list[SecretStr | None]], {"a": [None, SecretStr(WORD)]}),
    (Login, {"word": SecretStr(WORD)}),
    (Any, [SecretStr(WORD)]),
]
VALUES = [
    *SECRETS,
    (float, np.float32(1.5)),
    (list[float], [np.mean([1, 2])]),
    (int | str, np.int64(3)),
    (bool, np.True_),
    (Any, {"a": np.int8(3), "b": np.False_, "c": Path("a"), "d": AgentId("a", "b")}),
    (float, 2**53 + 1),
    (int, 2**80),
    (AgentId | None, AgentId("a", "b/c")),
    (str, "cut \ud83d"),
    (dict[str, str], {"\ud83d": "\ud83d", chr(0xD83E): ""}),
    (Any, {"\ud83d": 1}),
    (list[int], (1, 2)),
    (dt.datetime, dt.datetime(2026, 1, 1, tzinfo=dt.timezone(dt.timedelta(hours=2)))),
    (Options, {"anything": {7: (1, math.inf)}}),
    (Annotated[Any, AfterValidator(lambda value: value)], (1, 2)),
    (list[Annotated[float, PlainSerializer(round)]], [1.5]),
    (Price, Price(2)),
    (OwnInit, OwnInit(2)),
    (Swapped, Swapped(a=1, b=2)),
    (Square, Square(side=2)),
    (Rounded, Rounded(when="2026-01-01T12:30")),
]


@pytest.mark.parametrize("holder", [in_dataclass, in_model])
@pytest.mark.parametrize(("annotation", "value"), VALUES)
def test_value_arrives_equal(holder, annotation, value):
    message = holder(annotation, value)
    assert arrived(message) == message


@pytest.mark.parametrize("message", [in_model(Json[dict], '{"a": 1}'), in_dataclass(str, UUID(int=1)), Price(2)])
def test_message_arrives_equal(message):
    assert arrived(message) == message


@pytest.mark.parametrize("value", ["cut \ud83d", np.mean([1, 2]), [FunctionCall("1", "{}", "f")]])
def test_bare_value_arrives_equal(value):
    assert PayloadRegistry().decode(*PayloadRegistry().encode(value, {})) == value


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (str, None),
        (str, b"x"),
        (list[str], "ab"),
        (Pair, Pair((1,))),
        (str, "\ud83d\ude00"),
    ],
)
def test_value_that_would_change_is_refused_by_its_sender(annotation, value):
    with pytest.raises(SerializationError, match="serialized: value"):
        PayloadRegistry().encode(in_dataclass(annotation, value), {})


def test_integer_too_large_for_msgpack_is_refused_with_its_field():
    with pytest.raises(SerializationError, match="serialized: cents"):
        MsgpackSerializer(Price).serialize(Price(2**70))


@pytest.mark.parametrize("holder", [in_dataclass, in_model])
@pytest.mark.parametrize(("annotation", "value"), SECRETS)
def test_secret_reaches_a_reader_of_plain_json_but_no_log(holder, annotation, value):
    registry, message = PayloadRegistry(), holder(annotation, value)
    encoded = registry.encode(message, PLAIN_ONLY)
    assert WORD.encode() in encoded[2]
    assert "**********" in registry.to_log_text(message)
    assert registry.to_log_text(UnknownPayload(*encoded)) == "Message could not be serialized"


def test_secret_is_not_quoted_when_the_receiver_refuses_the_message():
    with pytest.raises(SerializationError, match="user: Field required") as caught:
        arrived(in_model(SecretStr, WORD), create_model("Holder", value=SecretStr, user=str))
    assert WORD not in "".join(traceback.format_exception(caught.value))


def test_post_init_completes_plain_json_from_a_caller_without_classes():
    registry = PayloadRegistry()
    registry.add_class(Price)
    assert registry.decode("Price", JSON, b'{"cents": 2}') == Price(2)


@pytest.mark.parametrize("accepts", [{}, PLAIN_ONLY])
def test_forwarded_dataclass_keeps_its_defaulted_fields(accepts):
    forwarded = arrived(in_dataclass(int, 1), make_dataclass("Holder", [("value", int), ("retries", int, 3)]))
    unknown = PayloadRegistry().decode(*PayloadRegistry().encode(forwarded, accepts))
    assert json.loads(unknown.payload) == {"value": 1, "retries": 3}


def test_added_optional_field_is_skipped_by_the_old_class():
    old, new = create_model("Order", price=float), create_model("Order", price=float, receipt=(bytes | None, None))
    assert arrived(new(price=1.5, receipt=b"paid"), old) == old(price=1.5)


def test_unset_fields_change_nothing_for_stored_outcomes_and_callers_without_classes():
    message = Patch()
    message.parent = message
    assert arrived(message).model_fields_set == set()
    assert forms_of(message, PayloadRegistry()) == ("Patch", [b'{"name":null}'])
    assert PayloadRegistry().decode(*PayloadRegistry().encode(message, {})) == UnknownPayload(
        "Patch", JSON, b'{"name":null}'
    )


def test_custom_json_serializer_of_the_receiver_reads_a_model_with_unset_fields():
    class Reader:
        type_name, data_content_type = "Patch", JSON
        serialize, deserialize = staticmethod(json.dumps), staticmethod(json.loads)

    receiver = PayloadRegistry()
    receiver.add_class(Patch)
    receiver.add(Reader())
    assert receiver.decode(*PayloadRegistry().encode(Patch(), receiver.readable())) == {"name": None}


def test_class_of_autogen_needs_no_registration_unless_the_caller_has_no_classes():
    result = FunctionExecutionResult(content="42", name="share", call_id="1")
    encoded = PayloadRegistry().encode(result, {})
    assert PayloadRegistry().decode_response(*encoded) == result
    assert type(PayloadRegistry().decode_response(*encoded, UnknownPayload("Ask", JSON, b"{}"))) is UnknownPayload


def test_class_of_autogen_does_not_replace_a_namesake():
    own = make_dataclass("UserMessage", [("content", str), ("source", str)])("hi", "me")
    receiver, encoded = PayloadRegistry(), PayloadRegistry().encode(own, {})
    receiver.decode(*PayloadRegistry().encode(UserMessage(content="hi", source="me"), {}))
    assert type(receiver.decode(*encoded)) is UnknownPayload
    receiver.add_class(type(own))
    assert receiver.decode(*encoded) == own


@pytest.mark.parametrize("serializers", [[], [MsgpackSerializer(Patch)]])
def test_response_has_the_newest_definition_and_a_request_the_handlers(monkeypatch, serializers):
    registry, old, new = PayloadRegistry(), Patch, create_model("Patch", __module__=__name__, name=str)
    registry.add(serializers)
    encoded = registry.encode(old(name="x"), {})
    monkeypatch.setattr(sys.modules[__name__], "Patch", new)
    assert (registry.decode_response(*encoded), registry.decode(*encoded)) == (new(name="x"), old(name="x"))
