"""A text so long that its JSON is written and read in fragments."""

from __future__ import annotations

from dataclasses import dataclass, field

import msgspec
import pytest
from autogen_core import UnknownPayload

from zmqagents.errors import SerializationError
from zmqagents.protocol.wire.frames import MessagePayload, Reply
from zmqagents.runtime.serialization.fast import LONG
from zmqagents.runtime.serialization.json_text import LongText
from zmqagents.runtime.serialization.registry import PayloadRegistry

FRAGMENT_BYTES = 99_991  # a prime, so that texts are cut everywhere


@dataclass
class Page:
    title: str
    content: str
    number: int = 0
    notes: list[str] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Bare:
    content: str | None


@pytest.fixture
def registry() -> PayloadRegistry:
    registry = PayloadRegistry()
    for cls in (Page, Bare):
        registry.add_class(cls)
    return registry


def received(registry: PayloadRegistry, name: str, payload: MessagePayload) -> MessagePayload:
    """The payload as its receiver has assembled it."""
    gathering = registry.gather(Reply(1, name, "application/json", b""), len(payload))
    for start in range(0, len(payload), FRAGMENT_BYTES):
        gathering.write(payload[start : start + FRAGMENT_BYTES])
    return gathering.getvalue()


def long(text: str) -> str:
    return text * (LONG // len(text) + 1)


@pytest.mark.parametrize(
    "message",
    [
        Page("first", long("0123456789")),
        Page(long('A "quoted" word, a path C:\\\\x,\tand the next line\n'), "last"),
        Page("", long("naïve 東京 🚀\x00\x1f\x7f"), 7, ["a", "b"]),
        Page("one", long("plain") + "ends as 東京"),
        Page("two are long", long("a"), notes=[long("\n")]),
        Bare(long("\n")),
        Bare(long("é")),
    ],
    ids=lambda message: type(message).__name__,
)
def test_message_with_a_long_text_round_trips_as_ordinary_json(registry: PayloadRegistry, message: Page | Bare) -> None:
    name, content_type, payload = registry.encode(message, {})
    arrived = received(registry, name, payload)
    assert type(payload) is type(arrived) is LongText
    assert bytes(arrived) == bytes(payload) == msgspec.json.encode(message)
    assert registry.decode(name, content_type, arrived) == message


@pytest.mark.parametrize(
    "text",
    [
        '{"content":"' + long("\\u00e9") + '"}',
        '{"content":"' + long("a/\\/") + '"}',
        '{"content":"' + long("a") + '\\ud83d\\ude80"}',
        '{"content":"' + long("a") + '","content":"b"}',
        '{"content":"' + long("a") + '" , "more":1}',
        '{ "content": "' + long("a") + '"}',
        '{"content":"' + long("a") + '\\x"}',
        '{"content":"' + long("a") + '\n"}',
        '{"content":"' + long("a"),
        '{"content":"a","more":"' + long("\\\\") + '"}',
        "[" + long('"a",') + "]",
    ],
    ids=lambda text: text[:16] + text[-16:],
)
def test_foreign_json_is_preserved_and_read_as_if_unfragmented(registry: PayloadRegistry, text: str) -> None:
    payload = text.encode()
    arrived = received(registry, "Bare", payload)
    assert bytes(arrived) == payload
    assert outcome(registry, arrived) == outcome(registry, payload)


def outcome(registry: PayloadRegistry, payload: MessagePayload) -> object:
    try:
        return registry.decode("Bare", "application/json", payload)
    except SerializationError as error:
        return str(error)


def test_long_text_with_a_lone_surrogate_arrives(registry: PayloadRegistry) -> None:
    message = Bare(long("a") + "\ud800")
    assert registry.decode(*registry.encode(message, {})) == message


def test_class_with_another_reader_gets_the_bytes(registry: PayloadRegistry) -> None:
    name, content_type, payload = registry.encode(Bare(long("a")), {})
    unknown = PayloadRegistry().decode("Nobody's", content_type, payload)
    assert unknown == UnknownPayload("Nobody's", content_type, bytes(payload))
    assert type(received(PayloadRegistry(), name, payload)) is bytes
