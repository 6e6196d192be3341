"""Which strings may go over the wire."""

from __future__ import annotations

import pytest

from zmqagents._text import MAX_TEXT_CHARS, check_text, counted
from zmqagents.errors import SerializationError


@pytest.mark.parametrize("text", ["", "x" * MAX_TEXT_CHARS, "ü" * MAX_TEXT_CHARS])
def test_text_within_the_bound_passes(text: str) -> None:
    assert check_text("the topic", text) == text


def test_text_that_is_too_long_is_an_error_with_both_lengths() -> None:
    with pytest.raises(SerializationError, match=r"^the topic has 1,025 characters, over the limit of 1,024"):
        check_text("the topic", "x" * 1_025)


def test_text_that_is_not_unicode_is_an_error_that_names_it() -> None:
    with pytest.raises(SerializationError, match=r"^the topic '\\ud800' can't be written as UTF-8"):
        check_text("the topic", "\ud800")


def test_counted_things_have_their_plural() -> None:
    words = [counted(number, noun) for number in (0, 1, 2_000) for noun in ("agent", "process")]
    assert words == ["0 agents", "0 processes", "1 agent", "1 process", "2,000 agents", "2,000 processes"]
