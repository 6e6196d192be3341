"""The messages of C# agents, which a sidecar passes on without knowing their classes."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from zmqagents.protocol.wire.frames import MessagePayload
from zmqagents.protocol.wire.records import Record
from zmqagents.runtime.api.serialization import OpaquePayload, OpaquePayloads, content_types


class _Tagged(msgspec.Struct):
    value: msgspec.Raw


def opaque(type_name: str, content_type: str, payload: MessagePayload) -> OpaquePayload:
    """Wrap a payload in a class of its own name, which statistics, spans and ``inspect`` then show."""
    data = content_types.unmarked(content_type, bytes(payload))
    if content_type == content_types.TAGGED_JSON:  # a stored message, whose sender didn't know that C# would read it
        content_type, data = content_types.JSON, bytes(msgspec.json.decode(data, type=_Tagged).value)
    return OpaquePayload.named(type_name)(type_name, content_type, data)


class RelayedPayloads(OpaquePayloads):
    """Announces the content types that the C# hosts read, so that senders write what a direct call would carry."""

    def __init__(self) -> None:
        super().__init__((content_types.JSON, content_types.OCTETS, content_types.PROTOBUF), is_foreign=True)
        self._of_hosts: dict[str, tuple[str, ...]] = {}

    def learn(self, hosts: Iterable[Record]) -> bool:
        """Add what these C# processes read, and return whether ``readable`` has changed."""
        before = self._of_hosts
        self._of_hosts = before | {name: read for host in hosts for name, read in host.readable.items() if name != "*"}
        return self._of_hosts != before

    def readable(self) -> dict[str, tuple[str, ...]]:
        """Return the content types by type name, for this process's record."""
        return super().readable() | self._of_hosts

    def decode(self, type_name: str, content_type: str, payload: MessagePayload) -> OpaquePayload:
        """Wrap a payload of any content type. Only its C# reader can tell whether it is valid."""
        return opaque(type_name, content_type, payload)
