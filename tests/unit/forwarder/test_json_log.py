"""The forwarder's log in JSON."""

import io
import json
import logging

import pytest

from zmqagents.forwarder.main import _JsonLines


@pytest.mark.parametrize("encoding", ["cp1252", "ascii", "utf-8"])
def test_line_is_valid_json_whatever_the_encoding_of_the_stream(encoding):
    text = "café 店 🙂"
    stream = io.TextIOWrapper(io.BytesIO(), encoding, errors="backslashreplace")  # as Python opens stderr
    handler = logging.StreamHandler(stream)
    handler.setFormatter(_JsonLines())
    handler.emit(logging.makeLogRecord({"msg": text, "levelname": "INFO"}))
    assert json.loads(stream.buffer.getvalue())["message"] == text
