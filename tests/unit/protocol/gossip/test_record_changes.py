"""Changing one of many subscriptions sends and decodes only its page."""

from __future__ import annotations

from msgspec.structs import replace

from tests.unit.protocol.builders import EXACT, make_record, node_id
from tests.unit.protocol.gossip.test_sync_relay import LARGE, SOURCE, Listener, told
from zmqagents.protocol.members.membership import MemberEvent, Membership
from zmqagents.protocol.wire.codec import Delta, encode_gossip
from zmqagents.protocol.wire.record_pages import Pages, changed, paged
from zmqagents.protocol.wire.records import Phase, Record, SubscriptionEntry

MANY = 2_000
A = node_id("a")


class Author(Membership):
    """A node with many subscriptions."""

    def __init__(self) -> None:
        record = make_record("a", subscriptions=[(EXACT, f"topic-{number}", "worker") for number in range(MANY)])
        super().__init__(replace(record, subscriptions=paged(record.subscriptions)))

    def subscribe(self, topic: str) -> list[bytes]:
        """Add one; returns what those are told who knew the record before."""
        before = self.own
        entry = SubscriptionEntry(EXACT, topic, "worker")
        self.publish(replace(before, subscriptions=changed(before.subscriptions, topic, entry)))
        return self.own_since(before.version)


def reader_of(author: Author) -> Membership:
    reader = Membership(make_record("reader"))
    reader.merge(author.own_encoded, 0.0)
    return reader


def pages_of(record: Record | None) -> list[object]:
    assert record is not None
    assert isinstance(record.subscriptions, Pages)
    return list(record.subscriptions.pages)


def test_new_subscription_is_sent_in_less_than_a_hundredth_of_the_record() -> None:
    author = Author()

    news = author.subscribe("new")

    assert sum(map(len, news)) < len(author.own_encoded) / 100


def test_receiver_decodes_one_page_for_a_new_subscription() -> None:
    author = Author()
    reader = reader_of(author)
    before = pages_of(reader.get(A))

    [change] = [reader.merge(news, 0.0) for news in author.subscribe("new")]

    assert change is not None
    assert change.change is MemberEvent.UPDATED
    assert reader.get(A) == author.own
    assert reader.encoded(A) == author.own_encoded
    assert sum(page not in before for page in pages_of(reader.get(A))) == 1


def test_receiver_of_a_whole_record_decodes_only_changed_pages() -> None:
    author = Author()
    reader = reader_of(author)
    before = pages_of(reader.get(A))
    author.subscribe("new")

    reader.merge(author.own_encoded, 0.0)

    assert sum(page not in before for page in pages_of(reader.get(A))) == 1


def test_peer_that_missed_several_changes_is_sent_all() -> None:
    author = Author()
    reader = reader_of(author)
    version = author.own.version
    for topic in ("one", "two", "three"):
        author.subscribe(topic)

    for news in author.own_since(version):
        reader.merge(news, 0.0)

    assert reader.get(A) == author.own


def test_changes_of_another_version_are_ignored() -> None:
    author = Author()
    reader = reader_of(author)
    known = reader.get(A)
    author.subscribe("lost")

    assert [reader.merge(news, 0.0) for news in author.subscribe("new")] == [None]
    assert reader.get(A) == known


def test_whole_record_is_sent_when_the_phase_changes_or_a_death_is_refuted() -> None:
    author = Author()
    author.subscribe("new")
    version = author.own.version

    author.mark_dead(A, version, 0.0)
    assert author.own_since(version) == [author.own_encoded]

    author.publish(replace(author.own, phase=Phase.LEAVING))
    assert author.own_since(author.own.version - 1) == [author.own_encoded]


def test_simultaneous_changes_are_all_relayed_in_a_large_cluster() -> None:
    author = Author()
    listener = Listener(LARGE)
    listener.node.receive_gossip(encode_gossip(Delta(SOURCE, [author.own_encoded])), listener.now_s)
    listener.pass_time(5.0)
    news = [*author.subscribe("one"), *author.subscribe("two")]

    for one in news:
        listener.node.receive_gossip(encode_gossip(Delta(SOURCE, [one])), listener.now_s)

    assert told(listener.pass_time(5.0)) == news
