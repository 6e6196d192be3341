"""Messages in an argument or on the standard input."""

from __future__ import annotations

import io
from types import SimpleNamespace

import pytest
import typer

from zmqagents.cli import messages

LIMIT_BYTES = 3 << 20


@pytest.fixture(autouse=True)
def _small_limit(monkeypatch):
    monkeypatch.setattr(messages, "DEFAULT_MESSAGE_BYTES", LIMIT_BYTES)


def test_input_is_refused_as_soon_as_it_passes_the_limit(monkeypatch):
    stream = io.BytesIO(b'"' + b"x" * (10 * LIMIT_BYTES))
    monkeypatch.setattr("sys.stdin", SimpleNamespace(buffer=stream))
    with pytest.raises(typer.BadParameter, match="over the limit of 3,145,728 bytes"):
        messages.read_message("-", "Ask")
    assert stream.tell() < 2 * LIMIT_BYTES


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_largest_message_is_read_with_or_without_a_byte_order_mark(monkeypatch, encoding):
    text = '"' + "x" * (LIMIT_BYTES - 2) + '"'
    monkeypatch.setattr("sys.stdin", SimpleNamespace(buffer=io.BytesIO(text.encode(encoding))))
    assert messages.read_message("-", "Ask").payload == text.encode()


def test_utf8_argument_is_read_in_an_ascii_locale():
    content = '"Grüße"'.encode()
    assert messages.read_message(content.decode("ascii", "surrogateescape"), "Ask").payload == content
