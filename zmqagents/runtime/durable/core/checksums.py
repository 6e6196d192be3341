"""The checksum that ends the header of a durable message or a journal entry.

Most damaged bytes leave a header that still decodes. A changed letter renames a step, or turns a field into an unknown
one, and the job would run its finished steps again.

The checksum is the struct's last field, ``crc``, which is empty in memory. A release that doesn't know the field
ignores it, and drops it from what it rewrites. So a header without one is not checked.
"""

from __future__ import annotations

from zlib import crc32

_BYTES = 4
PLACEHOLDER = bytes(_BYTES)
"""The value of ``crc`` in a struct that is encoded for ``with_checksum``."""


def with_checksum(header: bytes) -> bytes:
    """Replace the ``PLACEHOLDER`` at the end of an encoded header with the checksum of the rest."""
    rest = header[:-_BYTES]
    return rest + crc32(rest).to_bytes(_BYTES)


def verify_checksum(header: bytes, crc: bytes) -> None:
    """Raise ValueError if a header doesn't match the ``crc`` that was decoded from it."""
    if crc and crc != crc32(header[:-_BYTES]).to_bytes(_BYTES):
        raise ValueError("its checksum is wrong")
