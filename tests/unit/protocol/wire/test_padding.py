"""Padded headers. The C# library runs the same vectors."""

import json

import pytest

from tests.unit.protocol.vectors import FOLDER, read_part
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.codec import INLINE_BYTES, decode_envelope, encode_envelope
from zmqagents.protocol.wire.padding import is_filled, padded

VECTORS = json.loads((FOLDER / "padding/headers.json").read_text(encoding="utf-8"))


def padded_size(*payloads, number=1):
    frames = [f.AnswerPart(number, "ConversationPart", "application/json", payload) for payload in payloads]
    return len(padded(encode_envelope(f.Envelope(b"a" * 16, b"b" * 16, number, number, number, number, frames))[0]))


@pytest.mark.parametrize("vector", VECTORS, ids=lambda vector: vector["name"])
def test_header_is_padded_as_in_its_vector_and_keeps_its_meaning(vector):
    header, result = read_part(vector["value"]), read_part(vector["result"])
    assert padded(header) == result
    assert decode_envelope([result]) == decode_envelope([header])


def test_short_payloads_have_one_size_whatever_the_widths_of_the_numbers():
    assert {padded_size(bytes(length), number=1 << bits) for length in range(350) for bits in (0, 8, 16, 40)} == {512}


def test_no_payload_in_a_header_shows_its_length():
    assert {padded_size(bytes(length)) % 256 for length in range(INLINE_BYTES + 1)} == {0}


def test_tokens_that_share_a_header_do_not_show_their_lengths():
    assert {padded_size(*[bytes(length)] * count) % 256 for length in range(100, 120) for count in range(2, 40)} == {0}


def test_token_beside_a_large_payload_does_not_show_its_length():
    assert {padded_size(bytes(length), bytes(100_000)) for length in range(300)} == {512}


def test_only_a_segment_that_the_window_has_cut_needs_no_padding():
    start, end = f.Segment(0, 10, bytes(6)), f.Segment(6, 10, bytes(4))
    assert [is_filled(frames) for frames in ([start], [end, start], [end], [f.Cancel(1)])] == [True, True, False, False]
