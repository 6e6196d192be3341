"""A payload with attachments is its plain JSON in another form, and a false one is refused (SPEC.md section 5.3)."""

from __future__ import annotations

import base64
import tracemalloc
from dataclasses import make_dataclass
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import msgpack
from pydantic import create_model

from tests.property.test_serialization import MESSAGES, same
from tests.support.effort import examples
from zmqagents.errors import RemoteProtocolError
from zmqagents.protocol.wire.attached import MAX_ATTACHMENTS, MIN_BYTES, Attached, Rope, pack, unpack
from zmqagents.runtime.serialization.content_types import JSON
from zmqagents.runtime.serialization.json_codecs import JsonSerializer, TaggedJsonSerializer
from zmqagents.runtime.serialization.registry import PayloadRegistry

BLOBS = st.builds(lambda start: start + bytes(range(256)) * (MIN_BYTES // 256), st.binary(max_size=5))
CUTS = st.lists(st.integers(0, 3 * MIN_BYTES), max_size=6)
LARGE = bytes(MIN_BYTES)


def in_parts(data: bytes, cuts: list[int]) -> Rope:
    return Rope(data[start:stop] for start, stop in pairwise([0, *sorted(cuts), None]))


def with_header(header: bytes, rest: bytes) -> Rope:
    return Rope([len(header).to_bytes(4, "big"), header, rest])


@settings(max_examples=examples(100))
@given(data=st.binary(max_size=20), cuts=st.lists(st.integers(0, 20), max_size=5), part=st.slices(22))
def test_rope_is_sliced_like_its_bytes(data: bytes, cuts: list[int], part: slice) -> None:
    assert bytes(in_parts(data, cuts)[part.start : part.stop]) == data[part.start : part.stop]


@settings(max_examples=examples(60))
@given(pairs=st.lists(st.tuples(st.binary(max_size=9), BLOBS), min_size=1, max_size=3), cuts=CUTS)
def test_payload_is_its_json_however_it_is_fragmented(pairs: list[tuple[bytes, bytes]], cuts: list[int]) -> None:
    plain = b"".join(text + base64.b64encode(blob) for text, blob in pairs) + b'"}'
    sent = Attached([*(text for text, _ in pairs), b'"}'], [[blob] for _, blob in pairs])

    received = unpack(in_parts(bytes(pack(sent)), cuts), len(sent))

    assert (len(received), bytes(received), received[3:50]) == (len(plain), plain, plain[3:50])
    assert received == sent == plain
    assert bytes(pack(received)) == bytes(pack(sent))


@settings(max_examples=examples(150))
@given(inner=MESSAGES, blob=BLOBS, is_model=st.booleans(), cuts=CUTS)
def test_message_has_its_plain_json_and_arrives_unchanged(
    inner: Any, blob: bytes, is_model: bool, cuts: list[int]
) -> None:
    fields: dict[str, Any] = {"first": bytes, "inner": type(inner), "others": dict[str, list[bytes | None]]}
    if is_model and hasattr(inner, "model_fields_set"):
        cls = create_model("Outer", **{name: (hint, ...) for name, hint in fields.items()})
    else:
        cls = make_dataclass("Outer", fields.items())
    message = cls(first=blob, inner=inner, others={"a": [b"small", None, blob[::-1]]})
    registry = PayloadRegistry()

    name, content_type, payload = registry.encode(message, {})

    assert type(payload) is Attached
    received = registry.decode(name, content_type, unpack(in_parts(bytes(pack(payload)), cuts)))
    assert same(received, message)
    assert bytes(payload) == (JsonSerializer if content_type == JSON else TaggedJsonSerializer)(cls).serialize(message)


@settings(max_examples=examples(200))
@given(place=st.integers(0, 22), junk=st.binary(max_size=6), replaced=st.integers(0, 6))
def test_damaged_header_is_refused_or_describes_what_arrived(place: int, junk: bytes, replaced: int) -> None:
    whole = bytes(pack(Attached([b'["', b'","', b'"]'], [[LARGE], [LARGE]])))
    damaged = whole[:place] + junk + whole[place + replaced :]
    try:
        received = unpack(Rope([damaged]))
    except RemoteProtocolError:
        return
    assert damaged.endswith(b"".join(part for parts in received.attachments for part in parts))
    assert len(bytes(received)) == len(received)


@pytest.mark.parametrize(
    "false",
    [
        Rope(),
        Rope([b"\xff\xff\xff\xff", LARGE]),
        with_header(msgpack.encode([[b"", b""], [1 << 40]]), LARGE),
        with_header(msgpack.encode([[b"", b""], [MIN_BYTES]]), LARGE + b"x"),
        with_header(msgpack.encode([[b"", b"", b""], [2 * MIN_BYTES, -MIN_BYTES]]), LARGE),
        with_header(msgpack.encode([[b"", b"", b""], [MIN_BYTES, 0]]), LARGE),
        with_header(msgpack.encode([[b""], [MIN_BYTES]]), LARGE),
        with_header(msgpack.encode([[b""], []]), b""),
        with_header(msgpack.encode([[b""] * 100 * MAX_ATTACHMENTS, [MIN_BYTES]]), LARGE),
        with_header(b"\x92\xdd\xff\xff\xff\xff", LARGE),  # an array of 2^32 - 1 texts
        with_header(b"\x92\x92\xc6\xff\xff\xff\xff", LARGE),  # a text of 4 GiB
        with_header(b"\x92\x92\xc4\x00\xc4\x00\xdd\xff\xff\xff\xff", LARGE),  # as many sizes
    ],
)
def test_false_length_or_count_is_refused_before_anything_is_allocated(false: Rope) -> None:
    tracemalloc.start()
    try:
        with pytest.raises(RemoteProtocolError, match="attachments"):
            unpack(false)
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak_bytes < 1 << 20


def test_payload_of_another_size_than_announced_is_refused() -> None:
    payload = Attached([b'"', b'"'], [[LARGE]])
    with pytest.raises(RemoteProtocolError, match="announced"):
        unpack(pack(payload), len(payload) + 1)
