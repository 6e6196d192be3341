"""Which classes a value under ``Any`` may have, for its writer and for a reader that has never written it."""

import collections
import enum
import json
import re
import sys
import types
from dataclasses import dataclass, make_dataclass
from http import HTTPStatus
from typing import Any

import msgpack
import pytest
from pydantic_core import core_schema

from zmqagents import MsgpackSerializer, SerializationError
from zmqagents.runtime.durable.store.storage import Codec
from zmqagents.runtime.serialization.content_types import TAGGED_JSON
from zmqagents.runtime.serialization.exceptions import ExceptionRegistry
from zmqagents.runtime.serialization.failures import dump_failure, load_failure
from zmqagents.runtime.serialization.names import class_key
from zmqagents.runtime.serialization.registry import PayloadRegistry
from zmqagents.runtime.serialization.tagged import compiler


def read(data, key):
    return PayloadRegistry().decode("list", TAGGED_JSON, json.dumps({"value": [data], "types": {"0": key}}).encode())[0]


@pytest.fixture
def sku_class(request):
    """A class that only pydantic can convert, and that no message has declared yet."""

    def schema(cls, source, handler):
        serializer = core_schema.plain_serializer_function_ser_schema(lambda sku: sku.text)
        return core_schema.no_info_plain_validator_function(cls, serialization=serializer)

    members = {
        "__init__": lambda self, text: setattr(self, "text", text),
        "__get_pydantic_core_schema__": classmethod(schema),
    }
    return type(f"Sku_{request.node.name}", (), members)


def test_sender_refuses_a_class_that_no_reader_would_find(sku_class):
    for _ in range(2):
        with pytest.raises(SerializationError, match=re.escape("['order'].['sku']: holds ")):
            PayloadRegistry().encode({"order": {"sku": sku_class("tea")}}, {})


def test_class_that_a_message_declares_is_allowed_under_any(sku_class):
    @dataclass
    class Shelf:
        sku: sku_class
        anything: Any

    registry = PayloadRegistry()
    shelf = registry.decode(*registry.encode(Shelf(sku_class("tea"), sku_class("pot")), {}))
    assert shelf.anything.text == "pot"


def test_step_may_return_a_class_that_no_message_declares(sku_class):
    codec = Codec(PayloadRegistry(), ExceptionRegistry(), 1 << 20)
    payload, _ = codec.encode_own({"sku": sku_class("tea")})
    assert codec.decode_own(payload, "builtins")["sku"].text == "tea"


def test_steps_exception_may_hold_a_class_that_no_message_declares(sku_class):
    assert load_failure(dump_failure(KeyError(sku_class("tea")))).args[0].text == "tea"


def test_enum_of_a_function_is_found():
    class Shade(enum.Enum):
        DARK = "dark"

    assert read("dark", class_key(Shade)) is Shade.DARK


def test_enum_of_a_module_that_is_not_loaded_imports_nothing():
    assert read(1, "antigravity:Altitude") == 1
    assert "antigravity" not in sys.modules


def test_replay_never_takes_plain_data_for_a_missing_class():
    with compiler.reading_own(), compiler.taking_plain_data(), pytest.raises(SerializationError):
        read(1, "antigravity:Altitude")


def test_new_member_of_an_enum_is_plain_data_only_where_a_refusal_is_too_late():
    with pytest.raises(SerializationError, match="799 is not a valid HTTPStatus") as raised:
        read(799, class_key(HTTPStatus))
    assert compiler.decode_again(raised.value, read, 799, class_key(HTTPStatus)) == 799


@pytest.mark.parametrize("key", ["pydantic.networks:EmailStr", "pydantic.networks:_BaseUrl", f"{__name__}:re.Pattern"])
def test_key_finds_no_other_class_through_a_permitted_module(key):
    PayloadRegistry().add_factory(read)
    with pytest.raises(SerializationError, match="not part of any message"):
        read({}, key)


def test_named_tuple_is_found_in_the_module_of_a_message_with_a_binary_format(monkeypatch):
    module = types.ModuleType("plots")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    module.Point = collections.namedtuple("Point", "x y", module=module.__name__)  # noqa: PYI024
    module.Plot = make_dataclass("Plot", [("data", Any)], module=module.__name__)
    registry = PayloadRegistry()
    registry.add(MsgpackSerializer(module.Plot))
    payload = msgpack.packb({"$value": {"data": [1, 2]}, "$types": {"data": class_key(module.Point)}})
    assert type(registry.decode("Plot", "application/msgpack", payload).data) is module.Point
