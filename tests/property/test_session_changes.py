"""The changes between two session states are enough for another process to reconstruct the second."""

from __future__ import annotations

import copy
import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

pytest.importorskip("agent_framework_orchestrations")

from zmqagents.agent_framework.sessions import apply_changes, changes_between, read_state, snapshot, write_state

names = st.sampled_from("abc")
values = st.recursive(
    st.none() | st.booleans() | st.integers(0, 2) | st.sampled_from(["", "x"]),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(names, inner, max_size=3),
    max_leaves=12,
)
states = st.dictionaries(names, values, max_size=3)


@given(states, states)
def test_changes_lead_from_any_state_to_any_other(before: dict[str, Any], after: dict[str, Any]) -> None:
    there = copy.deepcopy(before)
    apply_changes(there, read_state(json.loads(json.dumps(write_state(changes_between(snapshot(before), after))))))
    assert json.dumps(there, sort_keys=True) == json.dumps(after, sort_keys=True)


@given(states)
def test_unchanged_state_has_no_changes(state: dict[str, Any]) -> None:
    assert changes_between(snapshot(state), state) == []
