"""A state's version is stored where parsers that don't know of it ignore it."""

import json

import pytest

from zmqagents.runtime.serialization.state import decode_state, encode_state, join_state, split_state, version_of

STATES = [{}, {"n": 1}, {"at": (1, 2), "version": 9}, {7: {"$types": {"version": 5}}}]


@pytest.mark.parametrize("version", [1, 2, 20261225])
@pytest.mark.parametrize("state", STATES, ids=str)
def test_state_keeps_its_version_and_its_plain_json(state, version):
    payload = encode_state(state, version)

    assert (decode_state(payload), version_of(payload)) == (state, version)
    assert json.loads(payload) == json.loads(json.dumps(state))
    assert join_state(*split_state(payload)) == payload


def test_version_survives_an_export_whose_members_were_reordered():
    assert version_of(join_state({"at": [1]}, {"items": {"at": "tuple"}, "version": 3})) == 3


@pytest.mark.parametrize("version", [0, "2", 2.0, True, 1 << 70])
def test_import_refuses_an_invalid_version(version):
    with pytest.raises(TypeError, match="positive integer"):
        join_state({"n": 1}, {"version": version})
