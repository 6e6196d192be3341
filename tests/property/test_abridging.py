"""The history keeps a tool's large value within its size limit, and in its shape."""

import json

from hypothesis import given
from hypothesis import strategies as st

from zmqagents.conversations.history.message_log import MAX_VALUE_CHARS, MessageLog
from zmqagents.conversations.messages import ToolResult

TEXTS = st.builds(str.__mul__, st.sampled_from(["a", 'é"', "\x01\n"]), st.sampled_from([0, 1, 90, 300, 5_000]))
COUNTS = st.sampled_from([1, 3, 40, 1_500])


def size_of(value):
    return len(json.dumps(value, ensure_ascii=False))


def containers(inner):
    def copies(value, count):
        return [value] * min(count, 1 + 30_000 // size_of(value))

    lists = st.lists(inner, max_size=4) | st.builds(copies, inner, COUNTS)
    return lists | lists.map(lambda items: {f"key {number}": item for number, item in enumerate(items)})


def skeleton_of(value):
    """The least that has the value's shape."""
    if isinstance(value, dict):
        return {key: skeleton_of(item) for key, item in value.items()}
    if isinstance(value, list):
        return [skeleton_of(item) for item in value[:1]]
    return value[:1] + "…" if isinstance(value, str) and len(value) > 2 else value


def check_is_start_of(whole, short, *, has_all_keys):
    assert type(short) is type(whole)
    if isinstance(whole, dict):
        assert list(short) == list(whole)[: None if has_all_keys else len(short)]
        whole, short = list(whole.values()), list(short.values())
    if isinstance(whole, list):
        assert bool(short) == bool(whole)
        for pair in zip(whole[: len(short)], short, strict=True):
            check_is_start_of(*pair, has_all_keys=has_all_keys)
    elif short != whole:
        assert (short[:-1], short[-1]) == (whole[: len(short) - 1], "…")


@given(containers(st.recursive(st.none() | st.booleans() | st.integers() | TEXTS, containers, max_leaves=8)))
def test_abridged_value_fits_and_keeps_its_shape(value):
    log = MessageLog()
    log.add(ToolResult("1", "find", value))
    [message] = log.within()
    assert size_of(message["result"]) <= MAX_VALUE_CHARS
    assert message["abridged"] == (size_of(value) > MAX_VALUE_CHARS)
    check_is_start_of(value, message["result"], has_all_keys=size_of(skeleton_of(value)) <= MAX_VALUE_CHARS)
