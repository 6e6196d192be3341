"""A long history is serialized in blocks, which always add up to what serializing all of it gives."""

from dataclasses import dataclass, field

import pytest
from hypothesis import given
from hypothesis import strategies as st
from langchain_core.messages import AIMessage
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from pydantic import BaseModel

from zmqagents.conversations.history.blocks import BLOCK_ITEMS, blocks_of
from zmqagents.langgraph.blobs import Blob

SERDE = JsonPlusSerializer()


class Usage(BaseModel, extra="allow", validate_assignment=True):
    tokens: int = 1


@dataclass
class Message:
    text: str
    parts: list = field(default_factory=lambda: [{"flag": 1}, ([], [0])])
    usage: Usage = field(default_factory=Usage)


CHANGES = {
    "text": lambda message: setattr(message, "text", "edited"),
    "appended part": lambda message: message.parts.append("more"),
    "nested value": lambda message: message.parts[0].update(flag=2),
    "equal value of another type": lambda message: message.parts[0].update(flag=True),
    "equal container": lambda message: message.parts.__setitem__(0, {"flag": 1.0}),
    "renamed key": lambda message: message.parts[0].update(other=message.parts[0].popitem()[1]),
    "item moved to a neighbour": lambda message: message.parts[1][0].extend(_emptied(message.parts[1][1])),
    "validated field": lambda message: setattr(message.usage, "tokens", 2),
    "extra field": lambda message: setattr(message.usage, "cost", 3),
}


def _emptied(items):
    taken = items[:]
    items.clear()
    return taken


def messages(count):
    return [Message(str(number)) for number in range(count)]


def forms(items):
    return list(map(repr, items))


def joined(blocks):
    return [form for block in blocks for form in block.form]


def serialized_anew(items, earlier):
    return sum(len(block.items) for block in blocks_of(items, earlier, forms) if block not in earlier)


@pytest.mark.parametrize("change", CHANGES)
def test_change_in_place_is_noticed_and_costs_one_block(change):
    history = messages(4 * BLOCK_ITEMS)
    earlier = blocks_of(history, (), forms)

    CHANGES[change](history[BLOCK_ITEMS + 3])

    assert joined(blocks_of(history, earlier, forms)) == forms(history)
    assert serialized_anew(history, earlier) == BLOCK_ITEMS


def test_object_that_can_change_invisibly_is_serialized_every_time():
    history = messages(BLOCK_ITEMS)
    history[0].parts.append(buffer := bytearray(b"a"))
    earlier = blocks_of(history, (), forms)

    buffer[0] = 98

    assert joined(blocks_of(history, earlier, forms)) == forms(history)


def test_trimming_the_start_and_appending_cost_only_the_ends():
    history = messages(10 * BLOCK_ITEMS)

    assert serialized_anew([*history[2:], *messages(2)], blocks_of(history, (), forms)) == BLOCK_ITEMS


@given(st.lists(st.tuples(st.sampled_from([*CHANGES, "insert", "delete", "repeat"]), st.integers(0, 200)), max_size=8))
def test_blocks_add_up_to_the_history_after_any_changes(changes):
    history = messages(3 * BLOCK_ITEMS + 5)
    blocks = blocks_of(history, (), forms)
    for change, number in changes:
        index = number % len(history)
        if change == "insert":
            history[index:index] = messages(number % 40)
        elif change == "delete":
            del history[index + 1 : index + number % 40]
        elif change == "repeat":
            history += history[index:]
        else:
            CHANGES[change](history[index])
        blocks = blocks_of(history, blocks, forms)
        assert joined(blocks) == forms(history)


@pytest.mark.parametrize("count", [BLOCK_ITEMS, BLOCK_ITEMS + 15, BLOCK_ITEMS + 16, (1 << 16) + 1])
def test_list_in_a_channel_has_the_bytes_that_the_serializer_of_the_graph_writes(count):
    value = [AIMessage("Hello"), *range(count - 1)]
    blob = Blob.of_channel(value, SERDE, None)

    assert blob.blocks
    assert (blob.kind, blob.content) == SERDE.dumps_typed(value)


def next_turn(blob):
    restored = Blob(blob.kind, blob.content)
    restored.spare_blocks = blob.blocks
    return restored


def test_next_turn_of_a_graph_gets_what_a_checkpointer_would_load():
    first = next_turn(Blob.of_channel([(number,) for number in range(2 * BLOCK_ITEMS)], SERDE, None))
    loaded = first.load_channel(SERDE)
    second = next_turn(Blob.of_channel(loaded, SERDE, first))
    loaded[0].append("by a task that has outlived its turn")

    reused = second.load_channel(SERDE)

    assert reused == [[number] for number in range(2 * BLOCK_ITEMS)]
    assert reused[-1] is loaded[-1]
    assert second.load_channel(SERDE)[-1] is not reused[-1]
