"""Codec guarantees beyond the vectors: its layout, its bounds, and bounded memory for hostile bytes."""

from __future__ import annotations

import time
import tracemalloc
from collections.abc import Callable, Sequence
from typing import Any

import msgpack
import pytest

from zmqagents.errors import MessageTooLargeError, RemoteProtocolError, WireCode
from zmqagents.protocol.wire import bounds, codec
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.ids import MAX_AGENT_ID_CHARS

SOURCE, DESTINATION = b"\xa1" * 16, b"\xb2" * 16
MIB = 1 << 20


def control(*frames: f.Frame) -> f.Envelope:
    """An envelope of control frames."""
    return f.Envelope(SOURCE, DESTINATION, 3, 0, 2, 300, [*frames])


def data(*frames: f.Frame) -> f.Envelope:
    """An envelope of data frames."""
    return f.Envelope(SOURCE, DESTINATION, 3, 17, 2, 300, [*frames])


def reply(call_id: int, payload: bytes = b"") -> f.Reply:
    """A REPLY that says little."""
    return f.Reply(call_id, "Result", "application/json", payload)


def refusal_of(parts: Sequence[f.Part], **limits: int) -> WireCode:
    """The code with which the decoder refuses the envelope."""
    with pytest.raises(RemoteProtocolError) as caught:
        codec.decode_envelope(parts, **limits)
    return caught.value.code


# -- views -------------------------------------------------------------------------------------------------------------

LARGE = b"x" * 65_536


def viewed(frame: f.Frame) -> Any:
    """The frame as it is read from an envelope whose parts are views."""
    first = data(frame) if isinstance(frame, f.DataFrame) else control(frame)
    header, *payload = codec.encode_envelope(first)
    return codec.decode_envelope([header, *map(memoryview, payload)]).frames[0]


@pytest.mark.parametrize(
    "frame",
    [
        f.Request(1, "t/k", "id", None, "T", "json", None, 0, None, LARGE),
        f.Reply(1, "T", "json", LARGE),
        f.Event("news", "k", "id", None, ["t/k"], "T", "json", 0, None, LARGE),
    ],
    ids=lambda frame: type(frame).__name__,
)
def test_view_of_a_message_is_passed_on_without_a_copy(frame: f.Frame) -> None:
    read = viewed(frame)

    assert read == frame
    assert type(read.payload) is memoryview
    assert codec.encode_envelope(data(read))[1] is read.payload


@pytest.mark.parametrize(
    "frame",
    [
        f.Hello(1, 1, "", 0, LARGE),
        f.Welcome(1, "", 0, LARGE),
        f.SyncPush(0, False, [], LARGE),
        f.Error(1, f.ErrorCode.RAISED, "", "", LARGE),
        f.Agent(1, f.Operation.LOAD_STATE, "t/k", None, LARGE),
    ],
    ids=lambda frame: type(frame).__name__,
)
def test_view_of_a_non_message_is_read_as_bytes(frame: f.Frame) -> None:
    read = viewed(frame)

    assert read == frame
    assert type(read.payload) is bytes


def test_view_over_the_limit_is_refused() -> None:
    header, payload = codec.encode_envelope(data(reply(1, LARGE)))

    assert refusal_of([header, memoryview(payload)], max_payload_bytes=65_535) is WireCode.TOO_LARGE


def test_views_of_gossip_are_read_as_bytes_are() -> None:
    prefix, body, records = codec.encode_gossip(codec.Delta(SOURCE, [LARGE]))

    assert codec.decode_gossip([prefix, body, memoryview(records)]) == codec.Delta(SOURCE, [LARGE], [])


# -- layout ------------------------------------------------------------------------------------------------------------


def test_ping_has_the_bytes_that_the_specification_gives() -> None:
    written_by_hand = bytes.fromhex(
        "98"  # array of 8
        " 01"  # layout
        " c410 a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1"  # source
        " c410 b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2"  # destination
        " 03"  # session
        " 00"  # first
        " 02"  # ack session
        " cd012c"  # ack: 300
        " 91"  # one frame
        " 93 04 05 cc80"  # PING, token 5, last 128
    )

    assert codec.encode_envelope(control(f.Ping(5, 128))) == [written_by_hand]
    assert codec.decode_envelope([written_by_hand]) == control(f.Ping(5, 128))


def test_header_holds_the_fields_in_the_order_of_the_specification() -> None:
    request = f.Request(9, "worker/a", "m", "boss/b", "Task", "application/json", 50, 1, {"traceparent": "00"}, b"{}")

    [header] = codec.encode_envelope(data(request))

    frame = [
        16,
        9,
        "worker/a",
        "m",
        "boss/b",
        "Task",
        "application/json",
        50,
        1,
        {"traceparent": "00"},
        b"{}",
        None,
        0,
        None,
    ]
    assert msgpack.unpackb(header) == [1, SOURCE, DESTINATION, 3, 17, 2, 300, [frame]]


def test_large_payloads_follow_the_header_in_the_order_of_their_frames() -> None:
    one, three = b"1" * (codec.INLINE_BYTES + 1), b"3" * (codec.INLINE_BYTES + 1)

    envelope = data(reply(1, one), f.Cancel(2), reply(3, three), reply(4, b"small"))
    parts = codec.encode_envelope(envelope)

    assert parts[1:] == [one, three]
    assert codec.decode_envelope(parts) == envelope


@pytest.mark.parametrize(
    ("size", "parts"),
    [
        (10_000, 1),
        (10_001, 2),
        (30_000, 3),
        (10_000 * codec.MAX_SPLIT, codec.MAX_SPLIT),
    ],
)
def test_large_payload_travels_in_parts(monkeypatch: pytest.MonkeyPatch, size: int, parts: int) -> None:
    monkeypatch.setattr(codec, "SPLIT_BYTES", 10_000)
    payload = bytes(range(251)) * (size // 251 + 1)
    envelope = data(reply(1, payload[:size]), f.Cancel(2), reply(3, b"y" * (codec.INLINE_BYTES + 1)))

    wire = codec.encode_envelope(envelope)

    assert len(wire) == 1 + parts + 1
    assert codec.decode_envelope(wire) == envelope


@pytest.mark.parametrize(
    ("count", "code"),
    [
        (0, WireCode.BAD_FIELD),
        (-1, WireCode.BAD_FIELD),
        (codec.MAX_SPLIT + 1, WireCode.BAD_FIELD),
        (True, WireCode.BAD_FIELD),
        (3, WireCode.MISSING_PAYLOAD),
    ],
)
def test_payload_in_an_illegal_number_of_parts_is_refused(count: int, code: WireCode) -> None:
    wire = codec.encode_envelope(data(reply(1, bytes(2 * codec.SPLIT_BYTES))))
    header = msgpack.unpackb(wire[0])
    header[7][0][-1] = count

    with pytest.raises(RemoteProtocolError) as caught:
        codec.decode_envelope([msgpack.packb(header), *wire[1:]])

    assert caught.value.code is code


def test_parts_of_a_payload_that_are_too_large_together_are_refused() -> None:
    wire = codec.encode_envelope(data(reply(1, bytes(2 * codec.SPLIT_BYTES))))

    with pytest.raises(RemoteProtocolError) as caught:
        codec.decode_envelope(wire, max_payload_bytes=2 * codec.SPLIT_BYTES - 1)

    assert caught.value.code is WireCode.TOO_LARGE


def test_small_payload_is_part_of_the_header() -> None:
    small = b"x" * codec.INLINE_BYTES

    [header] = codec.encode_envelope(data(reply(1, small)))

    assert msgpack.unpackb(header)[7][0][-1] == small


def test_small_payload_is_read_from_a_part_of_its_own_too() -> None:
    [header] = codec.encode_envelope(data(reply(1, b"small")))
    fields = msgpack.unpackb(header)
    fields[7][0][-1] = None

    frame = codec.decode_envelope([msgpack.packb(fields), b"small"]).frames[0]

    assert frame == reply(1, b"small")


def test_large_payload_is_passed_on_without_a_copy() -> None:
    payload = b"x" * 10_000

    parts = codec.encode_envelope(data(reply(1, payload)))
    frame = codec.decode_envelope(parts).frames[0]

    assert parts[1] is payload
    assert isinstance(frame, f.Reply)
    assert frame.payload is payload


def test_encoder_still_works_after_a_value_that_it_could_not_encode() -> None:
    good = control(f.Pong(1))
    before = codec.encode_envelope(good)

    with pytest.raises(UnicodeEncodeError):
        codec.encode_envelope(control(f.Bye(0, "a lone surrogate: \ud800")))

    assert codec.encode_envelope(good) == before


class Name(str):
    """As numpy's and markupsafe's texts are."""

    __slots__ = ()

    def __str__(self) -> str:
        return "shown otherwise"


class Blob(bytes):
    pass


class Count(int):
    pass


def test_subclasses_of_str_bytes_and_int_are_encoded_as_their_base_type() -> None:
    plain = f.Request(9, "worker/a", "m", "boss/b", "Task", "json", 50, 1, {"traceparent": "00"}, b"{}")
    other = f.Request(
        Count(9),
        Name("worker/a"),
        Name("m"),
        Name("boss/b"),
        Name("Task"),
        Name("json"),
        Count(50),
        Count(1),
        {Name("traceparent"): Name("00")},
        Blob(b"{}"),
    )

    assert codec.encode_envelope(data(other)) == codec.encode_envelope(data(plain))


# -- bounds ------------------------------------------------------------------------------------------------------------


def test_envelope_of_1024_frames_passes() -> None:
    envelope = data(*[f.Cancel(number) for number in range(bounds.MAX_FRAMES)])

    assert codec.decode_envelope(codec.encode_envelope(envelope)) == envelope


def test_event_for_4096_recipients_passes() -> None:
    recipients = [f"worker/{number}" for number in range(bounds.MAX_AGENTS)]
    envelope = data(f.Event("t", "s", "m", None, recipients, "Task", "application/json", 0, None, b""))

    assert codec.decode_envelope(codec.encode_envelope(envelope)) == envelope


def test_claim_of_4096_agents_passes() -> None:
    envelope = data(f.Claim(1, True, [f"worker/{number}" for number in range(bounds.MAX_AGENTS)]))

    assert codec.decode_envelope(codec.encode_envelope(envelope)) == envelope


def test_census_passes_for_the_longest_agent_type() -> None:
    envelope = data(f.Census(1, "😀" * (MAX_AGENT_ID_CHARS - 1), b"viewview"))

    assert codec.decode_envelope(codec.encode_envelope(envelope)) == envelope


def test_delta_of_8192_deaths_passes() -> None:
    deaths = [(bytes([1]) + number.to_bytes(15, "big"), bounds.MAX_UINT) for number in range(bounds.MAX_ARRAY_ITEMS)]
    delta = codec.Delta(SOURCE, [], deaths)

    assert codec.decode_gossip(codec.encode_gossip(delta)) == delta


def test_sync_pull_of_8192_entries_passes() -> None:
    entries = [(bytes([1]) + number.to_bytes(15, "big"), bounds.MAX_UINT, True) for number in range(8_192)]
    envelope = control(f.SyncPull(1, entries))

    assert codec.decode_envelope(codec.encode_envelope(envelope)) == envelope


def test_text_of_65536_bytes_passes() -> None:
    envelope = data(f.Error(1, 1, "ValueError", "é" * 32_768, b""))

    assert codec.decode_envelope(codec.encode_envelope(envelope)) == envelope


def test_context_of_16_entries_passes() -> None:
    context = {f"key {number}": "value" for number in range(bounds.MAX_CONTEXT_ITEMS)}
    envelope = data(f.Request(1, "a/b", "m", None, "T", "j", None, 0, context, b""))

    assert codec.decode_envelope(codec.encode_envelope(envelope)) == envelope


def test_agent_id_of_1024_characters_passes() -> None:
    envelope = data(f.Agent(1, 1, "é/" + "😀" * 1_022, None, b""))

    assert codec.decode_envelope(codec.encode_envelope(envelope)) == envelope


def test_encoder_refuses_an_oversized_header_with_both_sizes() -> None:
    errors = [f.Error(number, 1, "E", "x" * 65_536, b"") for number in range(17)]

    with pytest.raises(MessageTooLargeError) as caught:
        codec.encode_envelope(data(*errors))

    assert caught.value.size_bytes > caught.value.limit_bytes == codec.MAX_HEADER_BYTES


def test_payload_at_the_size_limit_passes() -> None:
    parts = codec.encode_envelope(data(reply(1, b"12345")))

    assert codec.decode_envelope(parts, max_payload_bytes=5) == data(reply(1, b"12345"))


@pytest.mark.parametrize("at", [0, 1, 2])
def test_payload_one_byte_over_the_limit_is_refused(at: int) -> None:
    payloads = [b"12345"] * 3
    payloads[at] = b"123456"
    parts = codec.encode_envelope(data(*[reply(number, payload) for number, payload in enumerate(payloads)]))

    assert refusal_of(parts, max_payload_bytes=5) is WireCode.TOO_LARGE


def test_record_of_4_mib_passes_among_packed_records() -> None:
    record = bytes(codec.MAX_RECORD_BYTES)

    assert codec.unpack_records(codec.pack_records([record])) == [record]


def test_8192_records_pass() -> None:
    records = [number.to_bytes(2, "big") for number in range(bounds.MAX_ARRAY_ITEMS)]

    assert codec.unpack_records(codec.pack_records(records)) == records


# -- hostile bytes -----------------------------------------------------------------------------------------------------

MOST_BELIEVED = b"\xdd\x00\x00\x20\x00"  # an array32 that claims 8,192 elements
NEVER_BELIEVED = b"\xdd\xff\xff\xff\xff"
CLAIMS = {
    "8,192 elements, to the last byte": MOST_BELIEVED * (codec.MAX_HEADER_BYTES // 5),
    "8,192 elements, cut off early": MOST_BELIEVED * 1_000,
    "2^32 - 1 elements": NEVER_BELIEVED * (codec.MAX_HEADER_BYTES // 5),
    "one element": b"\x91" * codec.MAX_HEADER_BYTES,
}
SMALL_VALUES = {"empty arrays": b"\x90", "empty maps": b"\x80", "nil": b"\xc0", "wide texts": b"\xa3\xe1\x88\xb4"}


def arrays_of(item: bytes, size_bytes: int) -> bytes:
    """A header that is no envelope, of so many bytes: arrays of 8,192 such items, or of what fits."""
    row = b"\xdc\x20\x00" + item * 8_192
    rows = size_bytes // len(row)
    return b"\xdc" + rows.to_bytes(2, "big") + row * rows


def peak_bytes(work: Callable[[], object]) -> int:
    """The most memory that Python held at once for ``work``, which the codec refuses."""
    tracemalloc.start()
    try:
        with pytest.raises(RemoteProtocolError):
            work()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("header", CLAIMS.values(), ids=CLAIMS)
def test_header_of_nested_arrays_with_false_lengths_is_refused_within_little_memory(header: bytes) -> None:
    assert peak_bytes(lambda: codec.decode_envelope([header])) < MIB


@pytest.mark.parametrize("item", SMALL_VALUES.values(), ids=SMALL_VALUES)
def test_memory_stays_in_proportion_when_a_header_is_made_of_small_values(item: bytes) -> None:
    header = arrays_of(item, MIB // 4)

    assert peak_bytes(lambda: codec.decode_envelope([header])) < 100 * len(header)


@pytest.mark.parametrize(
    "header",
    [*CLAIMS.values(), *(arrays_of(item, MIB) for item in SMALL_VALUES.values())],
    ids=[*CLAIMS, *SMALL_VALUES],
)
def test_largest_hostile_header_is_refused_quickly(header: bytes) -> None:
    started_s = time.process_time()
    refusal_of([header])
    took_s = time.process_time() - started_s

    assert took_s < 2, "under 0.3 s where this was written"


@pytest.mark.parametrize(
    "payload",
    [
        MOST_BELIEVED * MIB,
        b"\xdc\x20\x00" + b"\x90" * (5 * MIB - 3),
        b"\xdc\x20\x00" + b"\xc4\x00" * 8_191,
        NEVER_BELIEVED + b"\xc4\x00" * MIB,
    ],
    ids=["nested claims", "empty arrays", "one too few", "a claim of 2^32 - 1"],
)
def test_hostile_records_are_refused_within_little_more_memory_than_their_bytes(payload: bytes) -> None:
    assert peak_bytes(lambda: codec.unpack_records(payload)) < 3 * len(payload) + MIB // 4


def test_header_of_900_nested_arrays_is_refused_with_a_typed_error() -> None:
    rest = msgpack.packb([SOURCE, DESTINATION, 3, 0, 0, 0, [[5, 7]]])[1:]

    refusal_of([b"\x98" + b"\x91" * 900 + b"\x01" + rest])


def test_decoder_does_not_show_a_hostile_value_when_it_refuses_it() -> None:
    header = msgpack.packb(["x" * 60_000, SOURCE, DESTINATION, 3, 0, 0, 0, [[5, 7]]])

    with pytest.raises(RemoteProtocolError) as caught:
        codec.decode_envelope([header])

    assert "x" * 60 not in str(caught.value)


@pytest.mark.parametrize(("kind", "is_handshake"), [(1, True), (2, True), (4, False), (99, False)])
def test_undecodable_frame_is_a_greeting_only_by_its_kind(kind: int, is_handshake: bool) -> None:
    header = msgpack.packb([1, b"a" * 16, b"b" * 16, 1, 0, 0, 0, [[kind, "wrong"]]])
    assert codec.is_handshake([header]) == is_handshake
