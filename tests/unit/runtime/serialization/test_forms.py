"""A field that one of our own classes gains is hashed only if it is set."""

from dataclasses import asdict, dataclass

import msgspec
import pytest

from zmqagents.runtime.durable.replay.digests import digest_of_value
from zmqagents.runtime.serialization.registry import PayloadRegistry
from zmqagents.runtime.serialization.sameness import forms_of
from zmqagents.runtime.serialization.upgrades import forms


@dataclass
class Released:
    text: str = "tea"


@dataclass
class Extended:
    text: str = "tea"
    notes: tuple[str, ...] = ()


def payload_of(message):
    return forms_of(message, PayloadRegistry())[1][0]


@pytest.fixture(autouse=True)
def _register(monkeypatch):
    monkeypatch.setattr(forms, "_classes", [])
    monkeypatch.setattr(forms, "_extended", [])
    forms.keep_hashes(Extended, "text", "text")


@pytest.mark.parametrize("hash_of", [digest_of_value, payload_of])
def test_new_field_changes_a_hash_only_if_it_is_set(hash_of):
    assert hash_of(Released()) == hash_of(Extended()) != hash_of(Extended(notes=("hot",)))


@pytest.mark.parametrize("data", [b'{"notes": [], "text": "tea", "price": 1e0}', b'{"notes": []}', b"notes"])
def test_other_data_keeps_its_bytes(data):
    assert forms.current_form(data, msgspec.json) is data


def test_new_tuple_leaves_no_trace_in_the_type_table_of_a_dictionary():
    def nested(instance):
        return payload_of({"orders": [(1, asdict(instance))]})

    assert nested(Released(("tea",))) == nested(Extended(("tea",))) != nested(Extended(("tea",), ("hot",)))
