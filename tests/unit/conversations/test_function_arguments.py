"""How ``recorded`` hashes a framework's objects. Journals hold these digests, so they must never change."""

from autogen_core.models import UserMessage

from zmqagents.conversations.functions.calls import _compared
from zmqagents.runtime.durable.core.entries import Entry
from zmqagents.runtime.durable.replay.digests import Arguments
from zmqagents.runtime.durable.replay.upgrades import short_digest


def digests_of(text):
    entry, call = Entry("step", (), 0), _compared(print, (UserMessage(content=text, source="ann"),), {})
    Arguments(call, None).describe(entry, is_concurrent=True)
    return entry.arguments.hex(), entry.closure.hex(), short_digest(call).hex()


def test_message_has_the_digests_of_release_0_8_0():
    assert digests_of("tea") == ("13f1e99e6a7ff6fc", "62f7375372980c98", "466ce5f3dd08d511")


def test_text_of_a_message_only_tells_concurrent_calls_apart():
    tea, milk = digests_of("tea"), digests_of("milk")
    assert (tea[0] == milk[0], tea[1] == milk[1]) == (True, False)
