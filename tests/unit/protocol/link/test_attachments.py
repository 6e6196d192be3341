"""The packed form exists only on the wire, and only for peers that read it: SPEC.md section 5.3."""

from __future__ import annotations

import json
from typing import Any

import pytest

from tests.unit.protocol.vectors import FOLDER, read_part
from zmqagents.errors import RemoteProtocolError
from zmqagents.protocol.link.fragments import Fragmenter, FragmentLimits, Reassembler
from zmqagents.protocol.link.windows import weight_bytes
from zmqagents.protocol.wire import codec
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.attached import Attached

VECTORS = json.loads((FOLDER / "attachments" / "envelopes.json").read_text(encoding="utf-8"))
VALID = [vector for vector in VECTORS if "error" not in vector]
REPLY = f.Reply(5, "Blob", "application/json", Attached([b'{"a":"', b'"}'], [[bytes(range(256)) * 1_200]]))
PLAIN = f.Reply(5, "Blob", "application/json", bytes(REPLY.payload))


def envelope_of(*frames: f.Frame) -> f.Envelope:
    return f.Envelope(b"\x01" * 16, b"\x02" * 16, 1, 1, 0, 0, list(frames))


def parts_of(vector: dict[str, Any]) -> list[bytes]:
    [parts] = vector["envelopes"]
    return list(map(read_part, parts))


def receive(parts: list[Any]) -> Any:
    """The frame in an envelope, whether it is whole or fragmented."""
    first, *pieces = codec.decode_envelope(parts).frames
    if not isinstance(first, f.Large):
        return first
    reassembler = Reassembler(FragmentLimits())
    reassembler.announced(1, None, first, codec.DEFAULT_MAX_PAYLOAD_BYTES, 0.0)
    *_, whole = (reassembler.take(piece) for piece in pieces if isinstance(piece, f.Piece))
    assert whole is not None
    return whole.frame


def send(frame: f.Reply, *, is_fragmented: bool, packs: bool) -> list[bytes]:
    frames: list[f.Frame] = [frame]
    if is_fragmented:
        fragmenter = Fragmenter(FragmentLimits(min_fragment_bytes=100_000))
        frames = [fragmenter.begin(1, frame, 0, packs=packs)]
        while fragmenter.has_unsent:
            frames.append(fragmenter.next_fragment(len(frames) + 1, 0.0))
    return list(map(bytes, codec.encode_envelope(envelope_of(*frames), packs=packs)))


@pytest.mark.parametrize("vector", VALID, ids=lambda vector: vector["name"])
def test_valid_vector_gives_its_json_and_is_written_again(vector: dict[str, Any]) -> None:
    frame = receive(parts_of(vector))

    assert (frame.content_type, bytes(frame.payload)) == (vector["content_type"], read_part(vector["json"]))
    assert send(frame, is_fragmented="LARGE" in vector["name"], packs=True) == parts_of(vector)


@pytest.mark.parametrize("vector", [one for one in VECTORS if one not in VALID], ids=lambda vector: vector["name"])
def test_malformed_vector_is_refused_with_its_code(vector: dict[str, Any]) -> None:
    with pytest.raises(RemoteProtocolError) as caught:
        receive(parts_of(vector))

    assert caught.value.code.name == vector["error"]


@pytest.mark.parametrize("is_fragmented", [False, True])
def test_peer_without_the_feature_gets_the_bytes_of_the_plain_frame(is_fragmented: bool) -> None:
    assert send(REPLY, is_fragmented=is_fragmented, packs=False) == send(
        PLAIN, is_fragmented=is_fragmented, packs=False
    )


@pytest.mark.parametrize("is_fragmented", [False, True])
def test_packed_frame_is_shorter_and_arrives_as_the_plain_one(is_fragmented: bool) -> None:
    parts = send(REPLY, is_fragmented=is_fragmented, packs=True)

    assert sum(map(len, parts)) < 0.76 * len(PLAIN.payload)
    assert (receive(parts), weight_bytes(receive(parts))) == (PLAIN, weight_bytes(PLAIN))


def test_segments_hold_the_plain_frame() -> None:
    assert codec.encode_frame(REPLY) == codec.encode_frame(PLAIN)


def test_large_announces_the_size_of_the_json_so_that_both_ends_choose_one_window() -> None:
    assert Fragmenter(FragmentLimits()).begin(1, REPLY, 0, packs=True).size_bytes == len(PLAIN.payload)
