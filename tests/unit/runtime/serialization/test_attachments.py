"""Large bytes and arrays are written and read without Base64, and nothing else about a message changes."""

import base64
from collections.abc import Sequence
from dataclasses import dataclass, make_dataclass
from typing import Any

import numpy as np
import pytest
from autogen_core import UnknownPayload
from numpy.typing import NDArray
from pydantic import BaseModel, ConfigDict, RootModel, create_model, model_serializer, model_validator

from zmqagents.errors import SerializationError
from zmqagents.protocol.wire.attached import MIN_BYTES, PACKED, Attached
from zmqagents.runtime.serialization.content_types import JSON, TAGGED_JSON
from zmqagents.runtime.serialization.json_codecs import JsonSerializer, TaggedJsonSerializer
from zmqagents.runtime.serialization.opaque import OpaquePayloads
from zmqagents.runtime.serialization.registry import PayloadRegistry

BLOB = bytes(range(256)) * 200
BASE64 = base64.b64encode(BLOB).decode()
ARRAY = np.arange(20_000, dtype="<f4").reshape(100, 200)
ARBITRARY = ConfigDict(arbitrary_types_allowed=True)


@dataclass
class Leaf:
    content: bytes


@dataclass
class Twig(Leaf):
    pixels: np.ndarray


class Blobs(RootModel[list[bytes]]):
    pass


def as_dataclass(**fields):
    return make_dataclass("Message", fields.items())


def as_model(**fields):
    return create_model("Message", __config__=ARBITRARY, **{name: (hint, ...) for name, hint in fields.items()})


def encode(message):
    return PayloadRegistry().encode(message, {})


def decode(cls, encoded):
    registry = PayloadRegistry()
    registry.add_class(cls)
    return registry.decode(*encoded)


def json_of(message, content_type):
    return (JsonSerializer if content_type == JSON else TaggedJsonSerializer)(type(message)).serialize(message)


@pytest.mark.parametrize("make", [as_dataclass, as_model])
@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (bytes, BLOB),
        (bytes | None, BLOB),
        (bytes | str, BLOB),
        (list[bytes] | int, [BLOB, b"small", BLOB]),
        (Sequence[bytes], [BLOB]),
        (tuple[int, bytes], (1, BLOB)),
        (dict[int, bytes], {7: BLOB}),
        (Leaf, Leaf(BLOB)),
        (Leaf, Twig(BLOB, ARRAY)),
        (Blobs, Blobs([BLOB])),
        (tuple[bytes, Any], (b"", {"a": [BLOB, Leaf(BLOB)]})),
        (np.ndarray, ARRAY),
        (np.ndarray, ARRAY.T[::-2]),
        (np.ndarray, np.arange(9_000).astype("datetime64[s]")),
        (np.ndarray, ARRAY.astype(">f8")),
        (np.ndarray, np.array("x" * MIN_BYTES)),
        (list[np.ndarray | None], [ARRAY, None]),
    ],
    ids=lambda value: type(value).__name__,
)
def test_large_value_arrives_without_base64(make, hint, value, monkeypatch):
    message = make(value=hint)(value=value)
    name, content_type, payload = encode(message)
    plain = json_of(message, content_type)
    assert (type(payload), bytes(payload)) == (Attached, plain)
    monkeypatch.delattr(Attached, "__bytes__")

    received = decode(type(message), (name, content_type, payload))

    assert type(received.value) is type(value)
    assert json_of(received, content_type) == plain


@pytest.mark.parametrize("number", [np.float64(0.5), np.float32(0.5), 1, 10**30, -0.0, 1e300, float("nan")])
@pytest.mark.parametrize("hint", [float, Any, float | None])
def test_other_fields_are_written_and_read_as_beside_small_bytes(hint, number):
    cls = as_dataclass(number=hint, content=bytes)
    small, large = encode(cls(number, b"123")), encode(cls(number, BLOB))

    assert (large[1], bytes(large[2])) == (small[1], small[2].replace(b"MTIz", BASE64.encode()))
    assert repr(decode(cls, large).number) == repr(decode(cls, small).number)


def test_each_recipient_gets_its_own_writable_array_as_it_was_sent():
    cls = as_dataclass(pixels=NDArray[np.float32], content=bytes)
    message = cls(ARRAY.copy(), bytearray(BLOB))
    encoded = encode(message)
    message.pixels[:] = 0
    message.content[:5] = b"12345"

    decode(cls, encoded).pixels[:] = 1

    received = decode(cls, encoded)
    assert np.array_equal(received.pixels, ARRAY)
    assert received.content == BLOB


@pytest.mark.parametrize("make", [as_dataclass, as_model])
@pytest.mark.parametrize("is_model", [False, True])
@pytest.mark.parametrize("hint", [bytes, str, Any, int, list[str], bytes | str, None])
def test_class_of_the_receiver_sees_what_it_sees_of_the_json(make, is_model, hint):
    seen = []
    fields = {"same": bytes} | ({} if hint is None else {"changed": hint})
    if is_model:
        validators = {"look": model_validator(mode="before")(lambda data: seen.append(dict(data)) or data)}
        cls = create_model("Message", __validators__=validators, **{name: (it, ...) for name, it in fields.items()})
    else:
        namespace = {"__post_init__": lambda self: seen.append(dict(vars(self)))}
        cls = make_dataclass("Message", fields.items(), namespace=namespace)
    name, content_type, payload = encode(make(same=bytes, changed=bytes)(same=BLOB, changed=BLOB))

    def outcome(data):
        seen.clear()
        try:
            return decode(cls, (name, content_type, data)), list(seen)
        except SerializationError as error:
            return str(error), list(seen)

    assert type(payload) is Attached
    assert outcome(payload) == outcome(bytes(payload))


def test_reader_without_the_class_gets_the_json():
    encoded = encode(Leaf(BLOB))
    plain = b'{"content":"%b"}' % BASE64.encode()

    assert PayloadRegistry().decode(*encoded) == UnknownPayload("Leaf", JSON, plain)
    assert OpaquePayloads((JSON,)).decode(*encoded).payload == plain


def test_serializer_of_the_receiver_gets_the_json():
    class Own:
        type_name, data_content_type = "Leaf", JSON
        serialize = deserialize = staticmethod(lambda payload: payload)

    registry = PayloadRegistry()
    registry.add_class(Leaf)
    registry.add(Own())

    assert registry.decode(*encode(Leaf(BLOB))) == json_of(Leaf(BLOB), JSON)


def test_what_a_union_has_written_and_discarded_is_not_attached():
    message = as_dataclass(value=tuple[bytes, int] | tuple[bytes, Leaf])((BLOB, Leaf(b"")))
    encoded = encode(message)

    assert bytes(encoded[2]) == json_of(message, TAGGED_JSON)
    assert decode(type(message), encoded) == message


def test_serializer_that_the_class_calls_writes_no_stand_in():
    written = []

    class Nesting(BaseModel):
        content: bytes
        note: str = ""

        @model_serializer(mode="wrap")
        def write(self, handler):
            written.append(TaggedJsonSerializer(Leaf).serialize(Leaf(BLOB)))
            return handler(self)

    encode(as_dataclass(inner=Nesting, pixels=np.ndarray)(Nesting(content=b""), ARRAY))

    assert written
    assert all(BASE64.encode() in text for text in written)


def test_values_beyond_the_most_attachments_are_base64(monkeypatch):
    monkeypatch.setattr("zmqagents.runtime.serialization.attachments.MAX_ATTACHMENTS", 2)
    message = as_dataclass(value=list[bytes])([BLOB] * 3)
    encoded = encode(message)

    assert len(encoded[2].attachments) == 2
    assert decode(type(message), encoded) == message


def test_small_bytes_stay_in_the_json():
    assert type(encode(Leaf(bytes(MIN_BYTES - 1)))[2]) is bytes


def test_base64_is_read_as_leniently_as_the_standard_library_does():
    cls = as_dataclass(content=bytes, pixels=np.ndarray | None)
    for text in ("AAAA=", "AAAA====", "AAB=", "AA=", "A A=", "é", ""):
        try:
            expected = base64.b64decode(text, validate=True)
        except ValueError:
            with pytest.raises(SerializationError, match="base64"):
                decode(cls, ("Message", JSON, b'{"content":"%b","pixels":null}' % text.encode()))
        else:
            assert decode(cls, ("Message", JSON, b'{"content":"%b","pixels":null}' % text.encode())).content == expected


def test_content_type_of_the_packed_form_is_refused():
    with pytest.raises(SerializationError, match="reserves"):
        encode(UnknownPayload("Leaf", PACKED + JSON, BLOB))
