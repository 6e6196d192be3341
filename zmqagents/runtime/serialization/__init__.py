"""Payload codecs: they turn messages into bytes and back. ``registry`` chooses among them."""

from __future__ import annotations

from zmqagents.runtime.autogen_compat import ProtobufMessageSerializer
from zmqagents.runtime.serialization.binary import CborSerializer, MsgpackSerializer
from zmqagents.runtime.serialization.json_codecs import JsonSerializer, TaggedJsonSerializer

__all__ = [
    "CborSerializer",
    "JsonSerializer",
    "MsgpackSerializer",
    "ProtobufMessageSerializer",
    "TaggedJsonSerializer",
]
