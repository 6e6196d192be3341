"""AutoGen's agent ids as strings, and message ids as unique UUIDs."""

from __future__ import annotations

import uuid

import pytest
from autogen_core import AgentId

from zmqagents.runtime import identities
from zmqagents.runtime.identities import MessageIds, agent_id, agent_key


@pytest.mark.parametrize("key", ["default", "", "a/b/c", "ü", " "])
def test_id_round_trips(key: str) -> None:
    assert agent_id(agent_key(AgentId("worker", key))) == AgentId("worker", key)


@pytest.mark.parametrize("text", ["", "worker", "no type!/key", "/key"])
def test_invalid_id_string_is_a_value_error(text: str) -> None:
    with pytest.raises(ValueError, match=r"."):
        agent_id(text)


def test_cache_of_ids_has_a_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(identities, "MAX_CACHED", 10)
    monkeypatch.setattr(identities, "_ids", {})
    for number in range(100):
        assert agent_id(f"worker/{number}").key == str(number)
        assert len(identities._ids) <= 10


def test_message_ids_are_uuids_of_version_8() -> None:
    identity = uuid.UUID(MessageIds().next())
    assert (identity.version, identity.variant) == (8, uuid.RFC_4122)


def test_message_ids_of_many_runtimes_all_differ() -> None:
    ids = [source.next() for source in [MessageIds() for _ in range(50)] for _ in range(100)]
    assert len(set(ids)) == len(ids)


def test_message_ids_are_formatted_as_uuids() -> None:
    identity = MessageIds().next()
    assert str(uuid.UUID(identity)) == identity
