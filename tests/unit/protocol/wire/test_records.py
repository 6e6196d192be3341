"""Record guarantees beyond the vectors: valid once created, deterministic bytes, bounded memory for hostile input."""

from __future__ import annotations

import time
import tracemalloc
from collections.abc import Callable
from typing import Any

import msgpack
import pytest
from msgspec.structs import replace

from zmqagents.errors import LocalProtocolError, RemoteProtocolError, WireCode
from zmqagents.protocol.wire.bounds import MAX_UINT
from zmqagents.protocol.wire.codec import MAX_RECORD_BYTES
from zmqagents.protocol.wire.records import (
    MAX_ENDPOINTS,
    HostedType,
    Phase,
    Record,
    SubscriptionEntry,
    SubscriptionKind,
    author_of,
    decode_record,
    encode_record,
)

MIB = 1 << 20
RECORD = Record(
    node_id=b"\xa1" * 16,
    version=5,
    phase=Phase.ACTIVE,
    instance_id="w",
    cluster="c",
    endpoints=("tcp://192.0.2.1:1",),
    gossip_endpoints=(),
    protocol=(1, 1),
    types={"b": HostedType("by_key", 1), "aa": HostedType("by_key", 2)},
    pinned=frozenset({"p/2", "p/1"}),
    subscriptions={"s": SubscriptionEntry(SubscriptionKind.PREFIX, "t.", "b")},
    readable={"T": ("j",)},
    load=300,
)


def subscribed(count: int) -> Record:
    """A record with so many subscriptions of about 90 bytes each."""
    entries = {
        f"{number:032x}": SubscriptionEntry(SubscriptionKind.EXACT, f"topic-{number:020}", "worker-agent")
        for number in range(count)
    }
    return replace(RECORD, subscriptions=entries)


# -- a record that was encoded is legal --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("node_id", bytes(16)),
        ("node_id", b"\xa1" * 15),
        ("version", 0),
        ("version", MAX_UINT + 1),
        ("version", True),
        ("instance_id", "é" * 128),
        ("instance_id", "w\nERROR forged"),
        ("cluster", "c" * 256),
        ("cluster", "\ud800"),
        ("endpoints", ("tcp://a:1",) * (MAX_ENDPOINTS + 1)),
        ("gossip_endpoints", (1,)),
        ("protocol", (2, 1)),
        ("protocol", (1, 2, 3)),
        ("protocol", (-1, 1)),
        ("types", {"": HostedType("by_key", 1)}),
        ("types", {"a/b": HostedType("by_key", 1)}),
        ("types", {"a": HostedType("by_key", -1)}),
        ("pinned", frozenset({"worker"})),
        ("pinned", frozenset({"/key"})),
        ("pinned", frozenset({"a/" + "k" * 1_023})),
        ("readable", {"T": (b"j",)}),
        ("load", -1),
        ("max_payload_bytes", MAX_UINT + 1),
        ("started_ms", -1),
        ("started_ms", 1.5),
    ],
)
def test_record_with_an_illegal_field_is_not_encoded(field: str, value: Any) -> None:
    with pytest.raises(ValueError):  # noqa: PT011 - each has a text of its own
        encode_record(replace(RECORD, **{field: value}))


def test_subscription_refuses_an_agent_id_as_agent_type() -> None:
    with pytest.raises(ValueError, match="agent type"):
        SubscriptionEntry(SubscriptionKind.EXACT, "t", "worker/default")


@pytest.mark.parametrize("kind", [SubscriptionKind.EXACT, SubscriptionKind.PREFIX])
def test_subscription_needs_an_agent_type_unless_its_node_evaluates_it(
    kind: SubscriptionKind,
) -> None:
    with pytest.raises(ValueError, match="agent type"):
        SubscriptionEntry(kind, "t", "")


def test_subscription_has_no_agent_type_when_its_node_evaluates_it() -> None:
    record = replace(RECORD, subscriptions={"s": SubscriptionEntry(SubscriptionKind.OPAQUE, "", "")})

    assert decode_record(encode_record(record)) == record


def test_record_is_immutable() -> None:
    with pytest.raises(AttributeError):
        RECORD.load = 4  # type: ignore[misc]


# -- bytes -------------------------------------------------------------------------------------------------------------


def test_record_has_the_bytes_that_the_specification_gives() -> None:
    written_by_hand = bytes.fromhex(
        "9f"  # array of 15
        " c410 a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1"  # node id
        " 05"  # version
        " 01"  # phase: active
        " a1 77"  # instance id: w
        " a1 63"  # cluster: c
        " 91 b1 7463703a2f2f3139322e302e322e313a31"  # endpoints: tcp://192.0.2.1:1
        " 90"  # gossip endpoints
        " 92 01 01"  # protocol
        " 82"  # types
        " a2 6161 94 a6 62795f6b6579 02 90 a0"  # aa is [by_key, 2, [], ""]
        " a1 62 94 a6 62795f6b6579 01 90 a0"  # b is [by_key, 1, [], ""]
        " 92 a3 702f31 a3 702f32"  # pinned: p/1, p/2
        " 81 a1 73 93 01 a2 742e a1 62"  # subscriptions: s is [1, t., b]
        " 81 a1 54 91 a1 6a"  # readable: T is [j]
        " cd 012c"  # load: 300
        " 00"  # largest payload
        " 00"  # started
    )

    assert encode_record(RECORD) == written_by_hand
    assert decode_record(written_by_hand) == RECORD


@pytest.mark.parametrize("phase", Phase)
def test_phase_comes_back_as_a_phase(phase: Phase) -> None:
    assert decode_record(encode_record(replace(RECORD, phase=phase))).phase is phase


@pytest.mark.parametrize("kind", SubscriptionKind)
def test_kind_of_a_subscription_comes_back_as_a_kind(kind: SubscriptionKind) -> None:
    record = replace(RECORD, subscriptions={"s": SubscriptionEntry(kind, "t", "a")})

    assert decode_record(encode_record(record)).subscriptions["s"].kind is kind


def test_idempotent_message_types_and_store_are_at_their_specified_positions() -> None:
    types = {"b": HostedType("rebalance", 1, frozenset({"Task", "Ask"}), "3f2a")}

    wire = msgpack.unpackb(encode_record(replace(RECORD, types=types)))

    assert wire[8] == {"b": ["rebalance", 1, ["Ask", "Task"], "3f2a"]}


def test_order_of_endpoints_and_content_types_is_kept() -> None:
    record = replace(RECORD, endpoints=("z", "a", "m"), readable={"T": ("z", "a")})

    decoded = decode_record(encode_record(record))

    assert decoded.endpoints == ("z", "a", "m")
    assert decoded.readable["T"] == ("z", "a")


def test_record_of_40000_subscriptions_passes() -> None:
    record = subscribed(40_000)

    encoded = encode_record(record)

    assert len(encoded) < MAX_RECORD_BYTES
    assert decode_record(encoded) == record


def test_encoder_refuses_a_record_over_its_bound() -> None:
    with pytest.raises(LocalProtocolError, match="too many subscriptions"):
        encode_record(subscribed(60_000))


def test_author_of_a_record_is_found_without_decoding_it() -> None:
    assert author_of(encode_record(RECORD)) == RECORD.node_id
    assert author_of(b"") is None


# -- hostile bytes -----------------------------------------------------------------------------------------------------


def with_field_20(value: bytes) -> bytes:
    """A legal record with one field more, whose value has these bytes."""
    omitted = b"\x00\x00\x90\x80"  # quiet, guest, features and censuses
    return b"\xdc\x00\x14" + encode_record(RECORD)[1:] + omitted + value


def array_of(item: bytes, size_bytes: int) -> bytes:
    """A msgpack array of as many items as ``size_bytes`` hold."""
    count = size_bytes // len(item)
    return b"\xdd" + count.to_bytes(4, "big") + item * count


def peak_bytes(work: Callable[[], object]) -> int:
    """The most memory that Python held at once for ``work``."""
    tracemalloc.start()
    try:
        work()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def refusal_of(data: bytes) -> WireCode:
    """The code with which the decoder refuses the record."""
    with pytest.raises(RemoteProtocolError) as caught:
        decode_record(data)
    return caught.value.code


SMALL_VALUES = {"empty arrays": b"\x90", "empty maps": b"\x80", "numbers": b"\x00", "empty texts": b"\xa0"}


@pytest.mark.parametrize("item", SMALL_VALUES.values(), ids=SMALL_VALUES)
def test_memory_stays_in_proportion_when_a_record_is_made_of_small_values(item: bytes) -> None:
    data = with_field_20(array_of(item, MIB // 2))

    assert peak_bytes(lambda: decode_record(data)) < 2 * len(data)


@pytest.mark.parametrize("claim", ["ddffffffff", "dfffffffff", "c6ffffffff", "dbffffffff"])
def test_memory_stays_small_when_a_record_claims_missing_elements(claim: str) -> None:
    data = with_field_20(bytes.fromhex(claim) + b"\x00" * 100)

    assert peak_bytes(lambda: refusal_of(data)) < MIB


@pytest.mark.parametrize("item", SMALL_VALUES.values(), ids=SMALL_VALUES)
def test_largest_record_is_decoded_quickly(item: bytes) -> None:
    data = with_field_20(array_of(item, MAX_RECORD_BYTES - 300))
    started_s = time.process_time()

    decode_record(data)

    assert time.process_time() - started_s < 2


def test_record_with_trailing_bytes_is_refused() -> None:
    assert refusal_of(encode_record(RECORD) + encode_record(RECORD)) is WireCode.MALFORMED
