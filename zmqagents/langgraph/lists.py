"""A cache that speeds up the serialization of long lists, such as a graph's message history.

LangGraph serializes a whole channel after each superstep, and deserializes the channel at the start of each run. The
cache splits a list into slices, called *blocks*, and processes only new and changed blocks. Joining the blocks gives
the same bytes as serializing the whole list, because a MessagePack array is just a header followed by its items.

A serialization round trip can change a value: a tuple comes back as a list, for example. A graph must see the same
values as with any other checkpointer. So the next turn reuses only unmodified objects that came from deserialization.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple, TypeAlias

from langgraph.checkpoint.serde.base import SerializerProtocol
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer

from zmqagents.conversations.history.blocks import BLOCK_ITEMS, Block, blocks_of

KIND = "msgpack"

_ARRAY_16 = b"\xdc"
_ARRAY_32 = b"\xdd"
_FIXED_ARRAY = 0x90  # plus the length, up to 15


class PackedItems(NamedTuple):
    """A slice of a list, serialized as MessagePack without the array header."""

    content: bytes
    is_loaded: bool
    """Whether the block's items were deserialized from ``content``, rather than returned by a node."""


Blocks: TypeAlias = Sequence[Block[PackedItems]]


def is_long_list(value: Any, serde: SerializerProtocol) -> bool:
    """Return whether ``value`` is a list to serialize in blocks, which needs LangGraph's default serializer."""
    # Another serializer may encrypt or compress the list as a whole.
    return type(value) is list and len(value) >= BLOCK_ITEMS and type(serde) is JsonPlusSerializer


def packed(items: list[Any], earlier: Blocks, serde: SerializerProtocol) -> Blocks:
    """Serialize a list in blocks, reusing the unchanged ones of its ``earlier`` version.

    Raises ValueError if the serializer's output is not MessagePack. The serializer's own exceptions propagate.
    """

    def serialize(own: list[Any]) -> PackedItems:
        kind, content = serde.dumps_typed(own)
        if kind != KIND:
            raise ValueError(f"the serializer has written {kind}")
        return PackedItems(content[len(_header(len(own))) :], is_loaded=False)

    return blocks_of(items, earlier, serialize)


def content_of(blocks: Blocks) -> bytes:
    """Join the blocks into the MessagePack encoding of the whole list."""
    count = sum(len(block.items) for block in blocks)
    return b"".join([_header(count), *(block.form.content for block in blocks)])


def as_loaded(items: list[Any], content: bytes) -> Block[PackedItems]:
    """Return a block that pairs a freshly deserialized list with its bytes."""
    return Block(list(items), lambda _: PackedItems(content[len(_header(len(items))) :], is_loaded=True))


def reloaded(blocks: Iterable[Block[PackedItems]], serde: SerializerProtocol) -> Blocks:
    """Return the blocks as if just deserialized. Only unchanged ones that came from deserialization are reused."""
    result = []
    for block in blocks:
        if block.form.is_loaded and block.is_unchanged():
            result.append(block)
        else:
            content = content_of([block])
            result.append(as_loaded(serde.loads_typed((KIND, content)), content))
    return result


def _header(count: int) -> bytes:
    if count < 16:
        return bytes([_FIXED_ARRAY + count])
    return _ARRAY_16 + count.to_bytes(2, "big") if count < 1 << 16 else _ARRAY_32 + count.to_bytes(4, "big")
