"""A large record changes by edits if all members apply them (SPEC.md section 6.1)."""

from __future__ import annotations

import random
from collections import defaultdict
from typing import Any

import pytest
from msgspec.structs import replace

from tests.unit.protocol.builders import EXACT, make_record, node_id
from tests.unit.protocol.gossip.test_sync_relay import LARGE, SOURCE, Listener, told
from tests.unit.protocol.relay.test_records import Host
from tests.unit.protocol.test_node import OWN, PEER, Wire
from zmqagents.errors import LocalProtocolError, RemoteProtocolError, WireCode
from zmqagents.protocol.gossip.deltas import MAX_CHANGES
from zmqagents.protocol.members.membership import Membership
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.codec import MAX_RECORD_BYTES, Delta, decode_envelope, encode_gossip, unpack_records
from zmqagents.protocol.wire.ids import PathId
from zmqagents.protocol.wire.record_edits import encode_edits, is_edits
from zmqagents.protocol.wire.record_pages import edited, edited_set
from zmqagents.protocol.wire.records import (
    RECORD_EDITS,
    HostedType,
    Record,
    SubscriptionEntry,
    apply_changes,
    encode_record,
)

A = node_id("a")
B = node_id("b")


def member(name: str, **fields: Any) -> Record:
    return replace(make_record(name, **fields), features=frozenset({RECORD_EDITS}))


class Author(Membership):
    """A node with many instances."""

    def __init__(self, count: int = 500) -> None:
        super().__init__(member("a", pinned=[f"assistant/session-{number:020}" for number in range(count)]))

    def register(self, *keys: str, may_edit: bool = True) -> list[bytes]:
        """Add instances, and return the gossip."""
        self.publish(replace(self.own, pinned=edited_set(self.own.pinned, (), keys)), may_edit=may_edit)
        return self.own_since(self.own.version - 1)


def reader_of(author: Author) -> Membership:
    reader = Membership(member("b"))
    reader.merge(author.own_encoded, 0.0)
    author.merge(reader.own_encoded, 0.0)
    return reader


def test_new_instance_is_sent_alone() -> None:
    author = Author()
    reader = reader_of(author)

    [news] = author.register("assistant/new")
    reader.merge(news, 0.0)

    assert len(news) < 100
    assert reader.get(A) == author.own


def test_small_record_is_sent_whole() -> None:
    author = Author(count=10)

    assert author.register("assistant/new") == [author.own_encoded]


def test_record_is_sent_whole_while_a_member_lacks_the_feature() -> None:
    author = Author()
    author.merge(encode_record(make_record("b")), 0.0)
    assert author.register("assistant/one") == [author.own_encoded]

    author.mark_dead(B, 1, 0.0)
    assert all(map(is_edits, author.register("assistant/two")))


def test_record_is_sent_whole_if_a_forwarder_does_not_apply_edits() -> None:
    author = Author()

    assert author.register("assistant/new", may_edit=False) == [author.own_encoded]


def test_newcomer_without_the_feature_gets_the_whole_record_instead_of_earlier_edits() -> None:
    author = Author()
    author.register("assistant/new")
    author.merge(encode_record(make_record("b")), 0.0)

    assert author.own_since(1, B) == [author.own_encoded]


def test_node_that_knows_only_changes_ignores_edits() -> None:
    author = Author()
    versions = {(A, 1): author.own_encoded}

    [news] = author.register("assistant/new")

    assert apply_changes(news, lambda node, version: versions.get((node, version))) is None


def test_edits_are_ignored_when_repeated_or_after_a_lost_one() -> None:
    author = Author()
    reader = reader_of(author)
    [first], _, [third] = (author.register(f"assistant/{name}") for name in "abc")
    reader.merge(first, 0.0)

    assert [reader.merge(first, 0.0), reader.merge(third, 0.0)] == [None, None]


def test_whole_record_changes_nothing_after_the_edits_that_lead_to_it() -> None:
    author = Author()
    reader = reader_of(author)
    for name in "abc":
        reader.merge(*author.register(f"assistant/{name}"), 0.0)

    assert reader.merge(author.own_encoded, 0.0) is None


def test_invalid_instance_is_refused_by_its_author() -> None:
    author = Author()

    with pytest.raises(ValueError, match="illegal"):
        author.register("without a slash")
    assert author.own.version == 1


def test_author_and_reader_refuse_the_edits_that_exceed_the_limit() -> None:
    keys = [f"assistant/{number:01000}" for number in range(MAX_RECORD_BYTES // 1_013)]
    author = Author(count=0)
    author.register(*keys[:-30])
    reader = reader_of(author)
    for key in keys[-30:-1]:
        reader.merge(*author.register(key), 0.0)
    extra = [f"other/{number:01000}" for number in range(2)]
    overfull = replace(author.own, version=author.own.version + 1, pinned=edited_set(author.own.pinned, (), extra))

    with pytest.raises(LocalProtocolError):
        author.register(*extra)
    with pytest.raises(RemoteProtocolError) as refused:
        reader.merge(encode_edits(author.own, overfull) or b"", 0.0)

    assert refused.value.code is WireCode.TOO_LARGE
    assert reader.encoded(A) == author.own_encoded


def test_burst_of_edits_is_relayed_as_edits_in_a_large_cluster() -> None:
    author = Author()
    listener = Listener(LARGE)
    listener.node.receive_gossip(encode_gossip(Delta(SOURCE, [author.own_encoded])), listener.now_s)
    listener.pass_time(5.0)
    news = [one for number in range(2 * MAX_CHANGES) for one in author.register(f"assistant/{number}")]

    listener.node.receive_gossip(encode_gossip(Delta(SOURCE, news)), listener.now_s)

    assert told(listener.pass_time(5.0)) == news


def test_forwarder_tells_a_newcomer_the_whole_edited_record() -> None:
    author = Author()
    host = Host()

    host.publish("a", author.own_encoded, *author.register("assistant/one"), *author.register("assistant/two"))

    assert host.told_to_newcomer() == [author.own_encoded]


def test_forwarder_forgets_the_record_after_a_lost_edit() -> None:
    author = Author()
    host = Host()
    host.publish("a", author.own_encoded)
    author.register("assistant/lost")

    host.publish("a", *author.register("assistant/new"))

    assert host.told_to_newcomer() == []


def test_forwarder_counts_an_edited_record_by_its_true_size() -> None:
    author = Author()
    host = Host(len(author.own_encoded) + 200)

    host.publish("a", author.own_encoded, *(one for name in "abcde" for one in author.register(f"assistant/{name}")))

    assert host.told_to_newcomer() == [author.own_encoded]


DIALLED = 1


class TwoPaths(Wire):
    """A node with many instances, which has sent HELLO on a connection of its own."""

    def __init__(self) -> None:
        super().__init__()
        self.record = replace(self.record, features=frozenset({RECORD_EDITS}))
        self.node.publish_record(replace(self.node.record, pinned=Author().own.pinned, features=self.record.features))
        self.carried: dict[PathId, list[bytes]] = defaultdict(list)
        """The records and edits that were sent on each path."""
        self.node.peer_discovered(("data://peer",), PEER, self.now_s)
        self.node.path_up(DIALLED, self.now_s)
        self.transmit()

    def register(self, key: str) -> None:
        self.node.publish_record(replace(self.node.record, pinned=edited_set(self.node.record.pinned, (), [key])))
        self.transmit()

    def transmit(self) -> None:
        for path, parts in self.node.transmit(self.now_s):
            for frame in decode_envelope(parts).frames:
                if isinstance(frame, f.Hello | f.Welcome):
                    self.carried[path].append(frame.payload)
                elif isinstance(frame, f.SyncPush):
                    self.carried[path] += unpack_records(frame.payload)

    def record_known_from(self, path: PathId) -> Record | None:
        """Return the node's record at a peer that has read nothing on other paths yet."""
        reader = Membership(self.record)
        for encoded in self.carried[path]:
            reader.merge(encoded, 0.0)
        return reader.get(OWN)


def test_edits_that_overtake_the_welcome_of_crossed_hellos_are_applied() -> None:
    wire = TwoPaths()
    wire.register("assistant/before")
    wire.say(wire.hello())

    wire.register("assistant/after")

    assert len(wire.carried[PEER]) == 1
    assert wire.record_known_from(DIALLED) == wire.node.record
    assert list(map(is_edits, wire.carried[DIALLED])) == [False, True, True]


def test_record_is_sent_whole_on_a_path_that_a_new_link_has_not_used() -> None:
    wire = TwoPaths()
    wire.say(wire.hello())
    wire.transmit()
    wire.carried.clear()  # the peer has dropped the link and the record
    wire.session += 1
    wire.say(wire.hello())

    wire.register("assistant/new")

    assert wire.record_known_from(DIALLED) == wire.node.record


def changed_at_random(record: Record, draw: random.Random) -> Record:
    """Each collection has about 64 entries, so that it gains and loses its pages."""
    removed, added = ([f"n{number}" for number in draw.sample(range(128), draw.choice((0, 1, 20)))] for _ in range(2))
    value = draw.randrange(2)
    return replace(
        record,
        load=value if draw.random() < 0.2 else record.load,  # which edits can't express
        types=edited(record.types, removed, dict.fromkeys(added, HostedType("by_key", value))),
        pinned=edited_set(record.pinned, [f"a/{name}" for name in removed], [f"a/{name}" for name in added]),
        subscriptions=edited(
            record.subscriptions, removed, dict.fromkeys(added, SubscriptionEntry(EXACT, str(value), "a"))
        ),
        readable=dict(edited(record.readable, removed, dict.fromkeys(added, (str(value),)))),
    )


@pytest.mark.parametrize("seed", range(5))
def test_any_mix_of_edits_and_changes_leads_to_the_authors_bytes(seed: int) -> None:
    draw = random.Random(seed)
    author = Author(count=0)
    author.publish(replace(author.own, endpoints=("x" * 9_000,)))
    reader = reader_of(author)
    forms = set()
    for _ in range(150):
        author.publish(changed_at_random(author.own, draw))
        [news] = author.own_since(author.own.version - 1, B)
        forms.add(is_edits(news))
        reader.merge(news, 0.0)

        encoded = encode_record(author.own)
        assert reader.get(A) == author.own
        assert min(author.max_bytes(A), reader.max_bytes(A)) >= len(encoded)
        if draw.random() < 0.1:
            assert reader.encoded(A) == encoded
    assert forms == {True, False}
