"""Records round-trip through msgpack, their bytes are deterministic, and any other input gives a typed error."""

from __future__ import annotations

import msgpack
from hypothesis import event, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from tests.property import strategies as some
from tests.support.effort import examples
from zmqagents.errors import RemoteProtocolError
from zmqagents.protocol.wire.record_pages import changed, paged
from zmqagents.protocol.wire.records import (
    CensusReport,
    Record,
    SubscriptionEntry,
    SubscriptionKind,
    apply_changes,
    decode_record,
    encode_changes,
    encode_record,
)

quick = settings(max_examples=examples(60))
thorough = settings(max_examples=examples(120))


def assert_legal_or_refused(data: bytes) -> None:
    """What the decoder lets through is encodable, and the same when it comes back."""
    try:
        record = decode_record(data)
    except RemoteProtocolError as error:
        event(f"refused: {error.code.name}")
        return
    event("accepted")
    assert decode_record(encode_record(record)) == record


@given(some.records)
@thorough
def test_record_round_trips(record: Record) -> None:
    assert decode_record(encode_record(record)) == record


@given(some.records)
@quick
def test_equal_records_have_equal_bytes_when_their_maps_were_filled_in_another_order(record: Record) -> None:
    other = replace(
        record,
        types=dict(reversed([*record.types.items()])),
        subscriptions=dict(reversed([*record.subscriptions.items()])),
        readable=dict(reversed([*record.readable.items()])),
    )

    assert other == record
    assert encode_record(other) == encode_record(record)


@given(some.records, some.records)
@quick
def test_different_records_have_different_bytes(one: Record, other: Record) -> None:
    for name in Record.__struct_fields__:
        similar = replace(one, **{name: getattr(other, name)})
        assert (encode_record(one) == encode_record(similar)) is (one == similar), name


@given(some.records, st.lists(some.msgpack_values, max_size=5))
@quick
def test_record_is_read_when_a_later_version_added_fields(record: Record, added: list[object]) -> None:
    full = replace(record, censuses={"any": CensusReport(bytes(8), b"")})  # or its last fields may be missing

    wire = [*msgpack.unpackb(encode_record(full)), *added]

    assert decode_record(msgpack.packb(wire)) == full


@given(st.binary(max_size=300))
@thorough
def test_any_bytes_give_a_record_or_a_typed_error(data: bytes) -> None:
    assert_legal_or_refused(data)


@given(st.lists(some.msgpack_values, max_size=16))
@thorough
def test_any_msgpack_array_gives_a_record_or_a_typed_error(wire: list[object]) -> None:
    assert_legal_or_refused(msgpack.packb(wire))


@given(some.records, st.integers(0, 14), some.msgpack_values)
@thorough
def test_record_with_any_value_in_a_field_is_legal_or_gives_a_typed_error(
    record: Record, place: int, value: object
) -> None:
    wire = msgpack.unpackb(encode_record(record))
    wire[place] = value

    assert_legal_or_refused(msgpack.packb(wire))


@given(some.damaged(some.records.map(encode_record)))
@thorough
def test_damaged_record_is_legal_or_gives_a_typed_error(data: bytes) -> None:
    assert_legal_or_refused(data)


# -- changes -----------------------------------------------------------------------------------------------------------

MANY = paged({str(number): SubscriptionEntry(SubscriptionKind.EXACT, "t", "w") for number in range(100)})


@given(some.records, some.records, st.dictionaries(st.integers(0, 120).map(str), st.none() | some.subscription_entries))
@quick
def test_applied_changes_give_the_bytes_of_the_new_record(
    one: Record, other: Record, edits: dict[str, SubscriptionEntry | None]
) -> None:
    subscriptions = MANY
    for name, entry in edits.items():
        subscriptions = changed(subscriptions, name, entry)
    old = replace(one, subscriptions=MANY)
    kept = {name: getattr(old, name) for name in ("node_id", "phase")}
    new = replace(other, **kept, subscriptions=subscriptions)

    changes = encode_changes(old, new)

    assert (changes is None) is (len(subscriptions) <= 64)
    if changes is not None:
        assert apply_changes(changes, lambda _id, _version: encode_record(old)) == encode_record(new)


@given(some.msgpack_values, st.integers(0, 14), some.records)
@quick
def test_changes_with_any_value_in_a_field_give_bytes_or_a_typed_error(
    value: object, place: int, record: Record
) -> None:
    base = encode_record(replace(record, subscriptions=MANY))
    fields: list[object] = [*msgpack.unpackb(base)[:10], [], *msgpack.unpackb(base)[11:]]
    fields[place] = value
    try:
        changed_to = apply_changes(msgpack.packb([1, fields]), lambda _id, _version: base)
    except RemoteProtocolError as error:
        event(f"refused: {error.code.name}")
    else:
        assert_legal_or_refused(changed_to or b"")
