"""Decodes what a store holds, so that a damaged record harms nothing but itself.

Every reader of records goes through ``decode_stored``. One that reads many skips a damaged record. One that can't go on
without it, as a job can't without its journal, uses ``require_stored``. Neither deletes it: a newer release may have
written it, or an operator may repair it.
"""

from __future__ import annotations

from collections.abc import Callable

from zmqagents._logging import Log
from zmqagents.errors import StoreError

logger = Log()


class DamagedRecordError(StoreError):
    """A record that is needed can't be decoded. It is permanent, so nothing retries the read."""

    def __init__(self, *args: object) -> None:
        super().__init__(*args, committed=False, is_permanent=True)

    @classmethod
    def of(cls, key: str) -> DamagedRecordError:
        """Return the error for the record with this key."""
        return cls(f"the record {key!r} is damaged, or from a newer release")


def decode_stored[StoredT, T](key: str, decode: Callable[[StoredT], T], stored: StoredT) -> T | None:
    """Return ``decode(stored)``, or None if that part of the record with this key is unreadable.

    Scans read a record again and again, so each damage is logged once.
    """
    try:
        return decode(stored)
    except (ValueError, RecursionError) as error:  # msgspec raises DecodeError or UnicodeDecodeError
        text = "the record %r is damaged or from a newer release, and is skipped: %s"
        logger.warn_once("record-unreadable", (key, str(error)), text, key, error)
        return None


def require_stored[StoredT, T](key: str, decode: Callable[[StoredT], T], stored: StoredT) -> T:
    """Do what ``decode_stored`` does, but raise DamagedRecordError instead of returning None."""
    decoded = decode_stored(key, decode, stored)
    if decoded is None:
        raise DamagedRecordError.of(key)
    return decoded
