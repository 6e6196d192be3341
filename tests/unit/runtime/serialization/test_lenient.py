"""Lenient registries exchange dataclasses that contradict their annotations, and change none of their values."""

import enum
import math
import threading
from dataclasses import dataclass, field, make_dataclass
from datetime import datetime
from decimal import Decimal
from pathlib import Path
from typing import Any, Literal
from uuid import UUID

import pytest

from zmqagents import MsgpackSerializer, SerializationError
from zmqagents.runtime.serialization.content_types import JSON
from zmqagents.runtime.serialization.registry import PayloadRegistry
from zmqagents.runtime.serialization.sameness import forms_of

NOON = datetime.fromisoformat("2026-01-01T12:00")


class Colour(str, enum.Enum):  # noqa: UP042 - its str() is not its value
    RED = "red"


@dataclass
class Page:
    title: str
    words: int


def lenient(*classes):
    registry = PayloadRegistry(is_lenient=True)
    for cls in classes:
        registry.add_class(cls)
    return registry


def delivered(message):
    receiver = lenient(type(message))
    return receiver.decode(*lenient().encode(message, receiver.readable()))


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (str, None),
        (str, {"text": ["tea"]}),
        (str, (1, 2)),
        (int, "3"),
        (int, math.nan),
        (bool, 1),
        (list[str], ["tea", None]),
        (dict[str, str], {"count": 3}),
        (Literal["tea"], "coffee"),
        (Colour, None),
        (datetime, None),
        (UUID, None),
        (Decimal, None),
    ],
)
def test_mistyped_field_arrives_as_it_is(annotation, value):
    message = make_dataclass("Loose", [("value", annotation)])(value)
    assert repr(delivered(message)) == repr(message)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (tuple[int, int], (1, 2)),
        (dict[int, str], {7: "seven"}),
        (set[str], {"tea"}),
        (Colour, Colour.RED),
        (datetime, NOON),
        (bytes, b"\xff"),
        (list[Page], [Page("Tea", 3)]),
        (Any, {"declared": (1,), "any": NOON}),
        (Path, "not/converted"),
    ],
)
def test_field_beside_a_mistyped_one_keeps_its_class(annotation, value):
    message = make_dataclass("Loose", [("title", str), ("value", annotation)])(None, value)
    assert repr(delivered(message)) == repr(message)


def test_post_init_is_not_applied_twice():
    @dataclass
    class Quote:
        author: str
        text: str
        length: int = field(init=False)

        def __post_init__(self):
            self.text = f"> {self.text}"
            self.length = len(self.text)

    assert delivered(Quote(None, "tea")) == Quote(None, "tea")


def test_well_typed_message_is_written_as_by_any_runtime():
    assert lenient().encode(Page("Tea", 3), lenient(Page).readable()) == PayloadRegistry().encode(Page("Tea", 3), {})


def test_error_names_the_field_that_nobody_can_send():
    with pytest.raises(SerializationError, match="words: "):
        delivered(Page(None, threading.Lock()))


def test_both_ends_must_be_lenient():
    strict = PayloadRegistry()
    strict.add_class(Page)
    for sender, receiver in [(lenient(), strict), (strict, lenient(Page))]:
        with pytest.raises(SerializationError, match="title: declared str, holds NoneType"):
            sender.encode(Page(None, 3), receiver.readable())


def test_class_that_autogen_refuses_is_checked():
    with pytest.raises(SerializationError, match="title: "):
        delivered(make_dataclass("Modern", [("title", str | None)])(3))


def test_serializer_of_the_application_decides():
    sender = lenient(Page)
    sender.add(MsgpackSerializer(Page))
    with pytest.raises(SerializationError, match="title: "):
        sender.encode(Page(None, 3), lenient(Page).readable())


def test_plain_json_is_still_validated():
    with pytest.raises(SerializationError, match="title"):
        lenient(Page).decode("Page", JSON, b'{"title": null, "words": 3}')


def test_repeated_call_is_recognised():
    receiver = lenient(Page)

    def forms(page):
        return forms_of(page, receiver, lenient().encode(page, receiver.readable()))

    assert forms(Page(None, 3)) == forms(Page(None, 3)) != forms(Page(None, 4))
