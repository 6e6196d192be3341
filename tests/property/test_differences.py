"""A conversation's earlier state is restored from the present one and a difference."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zmqagents.conversations.history.differences import difference, restore

TEXTS = st.lists(st.sampled_from(["a" * 200, "b" * 300, "c", "d" * 256]), max_size=8).map("".join)
VALUES = st.recursive(
    st.none() | st.integers(2, 4) | TEXTS,
    lambda inner: st.lists(inner, max_size=12) | st.dictionaries(st.sampled_from(["value", "keys", "a"]), inner),
    max_leaves=20,
)
MESSAGES = [{"text": f"message {number}"} for number in range(1_000)]
PACKED = json.dumps(MESSAGES)


@given(VALUES, VALUES)
def test_stored_difference_restores_the_value(base, value):
    assert restore(base, json.loads(json.dumps(difference(base, value)))) == value


@pytest.mark.parametrize(
    ("base", "value"),
    [
        (MESSAGES, MESSAGES[:-2]),
        (MESSAGES[3:], MESSAGES[:-2]),
        (MESSAGES[:1] + MESSAGES[3:], MESSAGES[:-2]),
        ([*MESSAGES[:5], {"text": "edited"}, *MESSAGES[6:]], MESSAGES[:-2]),
        (MESSAGES[20:], MESSAGES[:-2]),
        ("a longer header" + PACKED, "header" + PACKED[:-100]),
    ],
    ids=["appended", "trimmed", "trimmed after a system prompt", "edited", "much trimmed", "packed"],
)
def test_what_a_turn_does_to_a_state_has_a_small_difference(base, value):
    change = difference({"messages": base}, {"messages": value})

    assert restore({"messages": base}, change) == {"messages": value}
    assert len(json.dumps(change)) < len(json.dumps(value)) / 10
