"""States keep their Python values, in a form that any JSON parser reads as the plain state."""

import datetime as dt
import enum
import json
from collections import Counter, OrderedDict, defaultdict, deque
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest
from autogen_core import AgentId, TopicId
from pydantic import SecretStr

from zmqagents.errors import SerializationError
from zmqagents.runtime.serialization.state import FrozenState, decode_state, encode_state, version_of


class Phase(enum.Enum):
    OPEN = (1, 2)


class Level(enum.IntEnum):
    LOW = 1


@pytest.mark.parametrize(
    "value",
    [
        {7: 1, "7": 2, "7'": 3, (1, b"x"): 4, None: 5},
        {"$types": "tuple"},
        [Counter("aab"), OrderedDict(a=(1,)), defaultdict(list, {1: [2]}), deque([1], maxlen=3)],
        dt.datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")),
        [Phase.OPEN, {Level.LOW: 1}, Path("a/b"), AgentId("a", "b/c"), TopicId("a", "b/c"), SecretStr("word")],
    ],
)
def test_value_is_restored_with_its_type(value):
    restored = decode_state(encode_state({"value": value}))["value"]
    assert (restored, repr(restored)) == (value, repr(value))


def test_state_that_json_holds_is_stored_as_plain_json():
    state = {"é": [1, 2.5, None, {"a": True}], "infinite": float("inf")}
    assert encode_state(state) == json.dumps(state).encode()


def test_plain_json_reader_gets_what_it_would_have_written():
    state = {"counts": {7: (1, 2)}, "mixed": {None: 1, 1.5: 2, False: 3, Level.LOW: Level.LOW}}
    assert json.dumps(json.loads(encode_state(state))) == json.dumps(state)


def test_stored_form_is_stable():
    stored = b'{"n": {"$types": {"items": {"n": {"keys": "int", "items": {"7": "tuple"}}}}}, "n": {"7": [1]}}'
    assert encode_state({"n": {7: (1,)}}) == stored
    assert decode_state(stored) == {"n": {7: (1,)}}


def test_unsupported_value_is_refused_with_its_path():
    with pytest.raises(SerializationError, match=r"\['locks'\]\.\[1\]: object"):
        encode_state({"locks": [1, object()]})


def test_renamed_enum_is_an_error_unless_its_value_is_equal():
    assert decode_state(encode_state({"a": Level.LOW}).replace(b"Level", b"Gone")) == {"a": 1}
    with pytest.raises(SerializationError, match="Gone"):
        decode_state(encode_state({"a": Phase.OPEN}).replace(b"Phase", b"Gone"))


@pytest.mark.parametrize("version", [1, 3])
@pytest.mark.parametrize("value", ["é", "\ud800", 1 << 70, 0.1, [float("inf")], (1, 2), {7: None}], ids=ascii)
def test_frozen_state_is_encoded_once_and_loses_nothing(value, version):
    state = FrozenState({'fi"rst é': value, "second": [value]})
    payload = encode_state(state, version)

    assert (decode_state(payload), version_of(payload)) == (state, version)
    assert encode_state(state, version) is payload
