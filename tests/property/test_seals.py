"""What opens equals what was sealed, and anything else is refused (SPEC.md section 12.7, properties 4 and 5)."""

import random
from unittest.mock import patch

import msgspec
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

pytest.importorskip("cryptography")

from tests.unit.protocol.builders import node_id
from zmqagents.errors import RemoteProtocolError, WireCode
from zmqagents.protocol.connections.unsealed import decode_unsealed
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.codec import (
    GOSSIP_PREFIX,
    MAX_HEADER_BYTES,
    MAX_RECORD_BYTES,
    SMALL_PART_BYTES,
    SPLIT_BYTES,
    Delta,
    encode_envelope,
    encode_gossip,
)
from zmqagents.transport import sealing, stamps
from zmqagents.transport.base import MAX_PARTS
from zmqagents.transport.sealing import Seals

SENDER, RECEIVER = node_id("sender"), node_id("receiver")
NOW_US = 1_800_000_000_000_000
PATTERN = b"private!"
LIMITS = [0, 256, SMALL_PART_BYTES, 1 << 16, SPLIT_BYTES - 191, SPLIT_BYTES - 63, SPLIT_BYTES]
"""Of msgpack's lengths, of parts, and of the cut."""

sizes = st.builds(lambda limit, off: max(limit + off, 0), st.sampled_from(LIMITS), st.integers(-24, 24))


def seals_of(node, seed=0):
    return Seals(node, [bytes(32)], wall_us=lambda: NOW_US, random_bytes=random.Random(seed).randbytes)


def filler(size):
    return (PATTERN * (size // len(PATTERN) + 1))[:size]


def envelope(*payload_sizes, source=SENDER, header_bytes=0):
    [header] = encode_envelope(f.Envelope(source, RECEIVER, 1, 0, 1, 0, [f.Ping(1, 0)]))
    return [header + filler(header_bytes - len(header)), *(memoryview(filler(size)) for size in payload_sizes)]


def acquainted():
    """Return a sender, and a receiver that has had its first envelope."""
    sender, receiver = seals_of(SENDER), seals_of(RECEIVER)
    assert receiver.open(sender.seal(1, envelope()))
    return sender, receiver


def is_refused(receiver, parts):
    if not receiver.is_sealed(parts):
        return True  # it is then read as the forwarder's own
    try:
        receiver.open(parts)
    except RemoteProtocolError:
        return True
    return False


@given(payload_sizes=st.lists(sizes, max_size=4), header_bytes=sizes)
@example(payload_sizes=[], header_bytes=MAX_HEADER_BYTES)
@example(payload_sizes=[SMALL_PART_BYTES] * (MAX_PARTS - 1), header_bytes=SMALL_PART_BYTES)
@example(payload_sizes=[0] * (MAX_PARTS - 1), header_bytes=0)
def test_envelope_opens_as_it_was_sealed_and_keeps_to_the_limits_of_parts(payload_sizes, header_bytes):
    sender, receiver = acquainted()
    parts = envelope(*payload_sizes, header_bytes=header_bytes)
    sealed = sender.seal(1, parts)
    assert receiver.open(sealed) == parts
    assert PATTERN not in b"".join(sealed)
    assert sealed[0][:38] == parts[0][:38]
    assert len(sealed) <= MAX_PARTS
    assert max(map(len, sealed)) <= min(max(map(len, parts)) + 191, SPLIT_BYTES)


@given(size=sizes)
@example(size=MAX_RECORD_BYTES)
def test_gossip_opens_as_it_was_sealed(size):
    sender, receiver = acquainted()
    parts = encode_gossip(Delta(SENDER, [filler(size)]))
    sealed = sender.seal(1, parts)
    assert receiver.open(sealed) == parts
    assert PATTERN not in b"".join(sealed)
    assert (sealed[0], sealed[1][:20], len(sealed)) == (GOSSIP_PREFIX, parts[1][:20], 3)


@given(is_gossip=st.booleans(), data=st.data())
def test_changed_seal_is_refused_and_the_original_still_opens(is_gossip, data):
    sender, receiver = acquainted()
    parts = encode_gossip(Delta(SENDER, [b"record"])) if is_gossip else envelope(300, 300)
    sealed = list(map(bytes, sender.seal(1, parts)))
    changed = list(sealed)
    index = data.draw(st.integers(0, len(sealed) - 1))
    start = data.draw(st.integers(0, len(sealed[index])))
    removed = data.draw(st.sampled_from([0, 1, 1, 16, 1_000]))
    changed[index] = sealed[index][:start] + data.draw(st.binary(max_size=2)) + sealed[index][start + removed :]
    if changed != sealed:
        assert is_refused(receiver, changed)
    assert receiver.open(sealed) == parts


@given(
    first=st.sampled_from([[], [GOSSIP_PREFIX], [envelope()[0][:38] + b"\xc1"]]),
    rest=st.lists(st.binary(max_size=80), max_size=3),
)
def test_any_other_input_raises_only_a_protocol_error(first, rest):
    assert is_refused(acquainted()[1], [*first, *rest])


def test_message_over_the_limit_is_refused_before_it_is_copied():
    megabyte = bytes(1 << 20)
    head = seals_of(SENDER).seal(1, envelope())[0]
    with pytest.raises(RemoteProtocolError) as caught:
        seals_of(RECEIVER).open([head, *[megabyte] * (sealing.MAX_BYTES >> 20)])
    assert caught.value.code is WireCode.TOO_LARGE


def test_forwarder_may_send_four_frames_at_a_time():
    def rosters(count):
        return encode_envelope(f.Envelope(SENDER, RECEIVER, 0, 0, 0, 0, [f.Roster(0, False, True, [], [])] * count))

    assert len(decode_unsealed(rosters(4)).frames) == 4
    with pytest.raises(RemoteProtocolError, match="over 4 frames"):
        decode_unsealed(rosters(5))


@given(st.lists(st.binary(max_size=60), max_size=2))
@example([msgspec.msgpack.encode([PATTERN.decode()])])
def test_error_for_an_unsealed_message_quotes_nothing_from_it(parts):
    with pytest.raises(RemoteProtocolError) as caught:
        decode_unsealed(parts)
    assert caught.value.text == "an invalid message without a seal"


def test_process_that_is_restored_from_a_snapshot_repeats_no_nonce():
    first, restored = (seals_of(SENDER, seed).seal(1, envelope())[0] for seed in (1, 2))
    assert first[:51] == restored[:51]
    assert first[51:63] != restored[51:63]


def test_receiver_forgets_the_sender_that_it_has_not_heard_for_longest():
    senders = {name: seals_of(node_id(name)) for name in "abc"}
    receiver = seals_of(RECEIVER)
    last = {}
    with patch.object(stamps, "MAX_SENDERS", 2):
        for name in "abac":
            last[name] = senders[name].seal(1, envelope(source=node_id(name)))
            assert receiver.open(last[name])
        assert [receiver.open(last[name]) is None for name in "acb"] == [True, True, False]
