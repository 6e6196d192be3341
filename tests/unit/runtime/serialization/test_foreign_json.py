"""Plain JSON, MessagePack and CBOR from and to programs without the class. tests/dotnet/test_dtos.py has C# itself."""

import json
import math
from dataclasses import dataclass, make_dataclass
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple, TypedDict

import cbor2
import msgpack
import pytest
from autogen_core import UnknownPayload
from pydantic import (
    AfterValidator,
    AliasPath,
    Base64Bytes,
    BaseModel,
    ConfigDict,
    Field,
    HttpUrl,
    RootModel,
    SecretStr,
    computed_field,
    create_model,
    field_serializer,
    field_validator,
)

from zmqagents import CborSerializer, MsgpackSerializer, SerializationError
from zmqagents.admin.raw import describe_response, json_payload
from zmqagents.runtime.serialization.content_types import JSON, OF_AUTOGEN
from zmqagents.runtime.serialization.opaque import OpaquePayload, OpaquePayloads
from zmqagents.runtime.serialization.registry import PayloadRegistry
from zmqagents.runtime.serialization.sameness import are_equal_payloads, forms_of
from zmqagents.sidecar.payloads import RelayedPayloads, opaque

LONG = Decimal("1234567890.123456789")
PHOTO = b"\xfb\xff\x00"
FIELDS = f'{{"price": {LONG}, "photo": "+/8A", "address_line1": "Main Street"}}'
VALUES = {"price": LONG, "photo": PHOTO, "address_line_1": "Main Street"}
CSHARP = {"*": [JSON]}


class Line(BaseModel):
    price: Decimal = Decimal(0)
    photo: bytes = b""
    address_line_1: str = ""


@dataclass
class PlainLine:
    price: Decimal = Decimal(0)
    photo: bytes = b""
    address_line_1: str = ""


@dataclass
class LooseLine:  # which msgspec can't read
    price: Decimal = None
    photo: bytes = None
    address_line_1: str = None


class TypedLine(TypedDict):
    price: Decimal
    photo: bytes
    address_line_1: str


class Pair(NamedTuple):
    price: Decimal
    photo: bytes


@dataclass
class Box[T]:
    item: T


class Text(BaseModel):
    kind: Literal["text"]
    content: str


class File(BaseModel):
    kind: Literal["file"]
    content: bytes


def holder(kind, annotation):
    if kind == "model":
        return create_model("Holder", held=(annotation, ...))
    return make_dataclass("Holder", [("held", annotation)])


def registry_of(cls):
    registry = PayloadRegistry()
    registry.add_class(cls)
    return registry


def received(cls, text):
    """Send the JSON as the command line and the HTTP API do."""
    registry = registry_of(cls)
    return registry.decode(*registry.encode(UnknownPayload(cls.__name__, JSON, text.encode()), registry.readable()))


def sent(message, accepts=CSHARP):
    return json.loads(bytes(PayloadRegistry().encode(message, accepts)[2]))


@pytest.mark.parametrize("cls", [Line, PlainLine, LooseLine])
def test_decimal_bytes_and_numbered_field_arrive_whole(cls):
    assert received(cls, FIELDS) == cls(**VALUES)


@pytest.mark.parametrize("kind", ["model", "dataclass"])
@pytest.mark.parametrize(
    ("annotation", "text", "value"),
    [
        (list[Line], f"[{FIELDS}]", [Line(**VALUES)]),
        (dict[str, PlainLine | None], f'{{"a": {FIELDS}, "b": null}}', {"a": PlainLine(**VALUES), "b": None}),
        (TypedLine, FIELDS, VALUES),
        (Pair, f'[{LONG}, "-_8A"]', Pair(LONG, PHOTO)),
        (tuple[float, Decimal], f"[{LONG}, {LONG}]", (float(LONG), LONG)),
        (Box[Decimal], f'{{"item": {LONG}}}', Box(LONG)),
        (RootModel[list[bytes]], '["+/8A"]', RootModel[list[bytes]]([PHOTO])),
        (Decimal | Literal["all"], str(LONG), LONG),
        (Annotated[bytes, AfterValidator(bytes)], '"+/8A"', PHOTO),
        (File | Text, '{"kind": "file", "content": "+/8A"}', File(kind="file", content=PHOTO)),
        (File | Text, '{"kind": "text", "content": "abcd"}', Text(kind="text", content="abcd")),
        (str | bytes, '"abcd"', "abcd"),
    ],
)
def test_nested_value_arrives_whole(kind, annotation, text, value):
    assert received(holder(kind, annotation), f'{{"held": {text}}}').held == value


def test_model_keeps_its_own_aliases_and_readers():
    class Own(BaseModel):
        total: Decimal = Field(validation_alias=AliasPath("sums", 0))
        seal: Base64Bytes
        digest: bytes
        link: HttpUrl | bytes
        line_1: str = ""
        line1: str = ""

        @field_validator("digest", mode="before")
        @classmethod
        def from_hex(cls, text):
            return bytes.fromhex(text)

    own = received(Own, f'{{"sums": [{LONG}], "seal": "+/8A", "digest": "fbff", "link": "http://a.b", "line1": "x"}}')
    assert (own.total, own.seal, own.digest, own.line_1, own.line1) == (LONG, PHOTO, b"\xfb\xff", "", "x")


@pytest.mark.parametrize(("form", "text"), [("utf8", "abcd"), ("base64", "YWJjZA=="), ("hex", "61626364")])
def test_model_keeps_the_form_of_bytes_that_it_has_chosen(form, text):
    config = ConfigDict(ser_json_bytes=form, val_json_bytes=form)
    cls = create_model("Chosen", __config__=config, photo=bytes, price=Decimal)
    assert received(cls, f'{{"photo": "{text}", "price": {LONG}}}') == cls(photo=b"abcd", price=LONG)
    assert sent(cls(photo=b"abcd", price=1))["photo"] == text


def test_text_that_is_no_base64_is_refused():
    with pytest.raises(SerializationError, match=r"held\.0\.photo: expected Base64"):
        received(holder("model", list[Line]), '{"held": [{"photo": "some text"}]}')


def test_value_that_the_members_of_a_union_read_differently_is_refused():
    either = create_model("Blob", content=bytes) | create_model("Note", content=str)
    with pytest.raises(SerializationError, match="held: its value depends on the member of the union"):
        received(holder("model", either), '{"held": {"content": "abcd"}}')


def test_message_that_an_earlier_release_has_stored_is_read_as_before():
    assert registry_of(Line).decode("Line", JSON, FIELDS.encode()) == Line(price=float(LONG), photo=b"+/8A")


def test_signal_from_the_command_line_arrives_whole():
    assert registry_of(Line).decode(*json_payload(FIELDS, "Line")) == Line(**VALUES)


def test_command_line_shows_all_digits_of_a_response():
    response = UnknownPayload("Line", JSON, f'{{"price": {LONG}, "weight": 0.10}}'.encode())
    assert describe_response(response)["reply"] == {"price": str(LONG), "weight": 0.1}
    assert describe_response([LONG, PHOTO, -math.inf])["reply"] == [str(LONG), "+/8A", "-inf"]


def test_what_a_sidecar_stores_arrives_whole_and_keeps_its_hash():
    message = opaque("Line", JSON, FIELDS.encode())
    assert registry_of(Line).decode(*RelayedPayloads().encode(message, {})) == Line(**VALUES)
    assert forms_of(message, RelayedPayloads()) == ("Line", [FIELDS.encode()])


def test_bytes_stay_text_from_and_to_a_worker_of_autogens():
    passed_on = OpaquePayloads(OF_AUTOGEN).encode(OpaquePayload("Line", JSON, b'{"photo": "abcd"}'), {})
    assert registry_of(Line).decode(*passed_on).photo == b"abcd"
    assert sent(Line(photo=b"abcd"), {"*": OF_AUTOGEN})["photo"] == "abcd"


@pytest.mark.parametrize("kind", ["model", "dataclass"])
@pytest.mark.parametrize(
    ("annotation", "value", "written"),
    [
        (bytes, b"abcd", "YWJjZA=="),
        (Any, {"a": [b"abcd", 1]}, {"a": ["YWJjZA==", 1]}),
        (list[File], [File(kind="file", content=PHOTO)], [{"kind": "file", "content": "+/8A"}]),
        (TypedLine, VALUES | {"photo": b"abcd"}, VALUES | {"price": str(LONG), "photo": "YWJjZA=="}),
        (Annotated[bytes, AfterValidator(bytes)], b"abcd", "YWJjZA=="),
    ],
)
def test_bytes_are_sent_as_base64(kind, annotation, value, written):
    assert sent(holder(kind, annotation)(held=value)) == {"held": written}


def test_model_with_bytes_keeps_its_aliases_secrets_and_computed_fields():
    class Upload(BaseModel, serialize_by_alias=True):
        content: bytes = Field(alias="Content")
        digest: bytes
        token: SecretStr
        hidden: bytes = Field(b"x", exclude=True)

        @field_serializer("digest")
        def as_hex(self, digest):
            return digest.hex()

        @computed_field
        def size(self) -> int:
            return len(self.content)

    upload = Upload(Content=PHOTO, digest=PHOTO, token="secret")
    assert sent(upload) == {"Content": "+/8A", "digest": "fbff00", "token": "secret", "size": 3}


def test_message_that_is_stored_for_csharp_can_be_read_back():
    registry = registry_of(Line)
    assert registry.decode(*registry.encode(Line(**VALUES), CSHARP)) == Line(**VALUES)


@pytest.mark.parametrize("kind", ["model", "dataclass"])
@pytest.mark.parametrize(
    ("annotation", "value", "path"),
    [
        (float | None, math.nan, "held"),
        (list[Box[float]], [Box(-math.inf)], r"held\.\[0\]\.item"),
        (Any, [PHOTO, math.inf], r"held\.\[1\]"),
    ],
)
def test_infinity_and_nan_are_refused_only_for_a_receiver_of_plain_json(kind, annotation, value, path):
    message = holder(kind, annotation)(held=value)
    with pytest.raises(SerializationError, match=f"{path}: .* no infinity or NaN"):
        sent(message)
    assert sent(message, {})["types"]


@pytest.mark.parametrize("photo", [None, PHOTO])
@pytest.mark.parametrize(("form", "written"), [("strings", "NaN"), ("null", None)])
def test_model_keeps_the_form_of_nan_that_it_has_chosen(form, written, photo):
    cls = create_model("Chosen", __config__=ConfigDict(ser_json_inf_nan=form), limit=float, photo=bytes | None)
    assert sent(holder("model", cls)(held=cls(limit=math.nan, photo=photo)))["held"]["limit"] == written


@pytest.mark.parametrize(("serializer", "pack"), [(MsgpackSerializer, msgpack.packb), (CborSerializer, cbor2.dumps)])
@pytest.mark.parametrize("cls", [Line, PlainLine, LooseLine])
def test_string_in_a_binary_format_is_not_taken_for_base64(serializer, pack, cls):
    payload = pack({"held": [{"price": str(LONG), "photo": "ORDER123", "address_line1": "Main Street"}]})
    [line] = serializer(holder("dataclass", list[cls])).deserialize(payload).held
    assert line == cls(**VALUES | {"photo": b"ORDER123"})


@pytest.mark.parametrize("serializer", [MsgpackSerializer, CborSerializer])
@pytest.mark.parametrize("kind", ["model", "dataclass"])
def test_binary_format_keeps_decimals_nan_and_bytes_between_python_processes(serializer, kind):
    cls = holder(kind, tuple[Line, PlainLine, float, float])
    message = cls(held=(Line(**VALUES), PlainLine(**VALUES), math.nan, -math.inf))
    assert repr(serializer(cls).deserialize(serializer(cls).serialize(message))) == repr(message)


@pytest.mark.parametrize("body", [b'{"data":"aGk="}', b'{"amount":0.12345678901234567890123}'])
def test_request_equals_itself_as_it_was_stored_without_a_mark(body):
    class Transfer(BaseModel):
        data: bytes = b""
        amount: Decimal = Decimal(0)

    registry = PayloadRegistry()
    registry.add_class(Transfer)
    retry = registry.encode(UnknownPayload("Transfer", "application/json", body), {})
    assert are_equal_payloads(("Transfer", "application/json", body), retry, registry)
