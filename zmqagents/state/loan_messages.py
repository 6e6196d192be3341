"""The requests of a borrower and the responses of a lender, in MessagePack (SPEC.md section 8.11)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import IntEnum
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias, get_type_hints

import msgspec
from msgspec import Raw, Struct

from zmqagents.errors import StoreError
from zmqagents.state.engine import FullError, GoneError, RejectedError
from zmqagents.state.reads import (
    CountQueues,
    GetOutcomes,
    GetRecords,
    ListQueue,
    ListRecords,
    ListRows,
    QueueCount,
    QueueCursor,
    Read,
)
from zmqagents.state.records import StoredRecord, Transaction, Write
from zmqagents.state.store import Row

if TYPE_CHECKING:
    _Transaction = Transaction
else:
    # A lender decodes the bodies of records as views of the request. Copying the chunks of a state of 100 MB would
    # double its memory, and hold the interpreter's lock, which its own calls need, for a tenth of a second or more.
    _Record = NamedTuple("_Record", {**get_type_hints(StoredRecord), "body": memoryview | None}.items())
    _Write = NamedTuple("_Write", {**get_type_hints(Write), "record": _Record | None}.items())
    _Transaction = NamedTuple("_Transaction", {**get_type_hints(Transaction), "writes": Sequence[_Write]}.items())


class _Action(Struct, frozen=True, array_like=True):
    """What a request asks for. Each kind stands for the method of ``Engine`` with its name."""


class Reads(_Action, frozen=True, tag=1):
    """Reads, each with the number of its kind."""

    reads: list[tuple[int, Raw]]


class ListOutcomes(_Action, frozen=True, tag=2):
    """A page of outcomes."""

    prefix: str
    after: tuple[str, str] | None
    limit: int


class Claim(_Action, frozen=True, tag=3):
    """A claim of rows."""

    keys: Sequence[str]


class Transact(_Action, frozen=True, tag=4):
    """Transactions, whose result has a 1 for each that was applied, and a 0 for each that was refused."""

    transactions: Sequence[_Transaction]


class Forget(_Action, frozen=True, tag=5):
    """A deletion of rows."""

    keys: Sequence[str]


class PurgeOutcomes(_Action, frozen=True, tag=6):
    """A deletion of expired outcomes."""

    limit: int


Action: TypeAlias = Reads | ListOutcomes | Claim | Transact | Forget | PurgeOutcomes
READING = (Reads, ListOutcomes)


class Request(Struct, frozen=True, array_like=True):
    """An action, and its position in the borrower's session; see ``lent.py``."""

    session: int
    number: int
    """0 for an action that only reads."""
    confirmed: int
    """The number of the latest write that the borrower has a response for."""
    action: Action


class Status(IntEnum):
    """How a request has ended."""

    DONE = 0
    FAILED = 1
    REJECTED = 2
    FULL = 3
    GONE = 4
    BEHIND = 5
    """The file lacks confirmed writes of the session. The result is the number of the latest that it has."""


class Response(Struct, frozen=True, array_like=True):
    """The outcome of a request. A failure's result is its text."""

    status: Status
    now_us: int
    """The lender's clock."""
    result: Any
    may_have_committed: bool = False
    """Of a failure."""

    @classmethod
    def of_failure(cls, error: StoreError, now_us: int) -> Response:
        """Return the response that reports an error."""
        status = next((status for status, kind in _ERRORS.items() if isinstance(error, kind)), Status.FAILED)
        return cls(status, now_us, str(error), may_have_committed=error.committed is None)

    def error(self, lender: str) -> StoreError:
        """Return the error that a failure reports."""
        error = _ERRORS.get(self.status, StoreError)(f"at {lender}: {self.result}")
        error.committed = None if self.may_have_committed else False
        return error


_ERRORS: dict[Status, type[StoreError]] = {  # subclasses first
    Status.FULL: FullError,
    Status.REJECTED: RejectedError,
    Status.GONE: GoneError,
}


def _record(fields: Any) -> StoredRecord | None:
    return None if fields is None else StoredRecord(*fields)


def _count(fields: Any) -> QueueCount:
    length, oldest_due_ms, rest = fields
    return QueueCount(length, oldest_due_ms, None if rest is None else QueueCursor(*rest))


# Results are not validated, so that a damaged value fails its own agent, as in the file, and not the whole batch.
_ITEMS: dict[type[Read], Callable[[Any], Any]] = {
    GetRecords: _record,
    GetOutcomes: lambda outcome: outcome,
    ListRecords: _record,
    ListRows: Row._make,
    ListQueue: _record,
    CountQueues: _count,
}
"""The kinds of reads, in the order of their numbers on the wire, and how to rebuild an item of their results."""
_NUMBERS = {kind: number for number, kind in enumerate(_ITEMS)}
_READ_DECODERS = {number: msgspec.msgpack.Decoder(kind) for kind, number in _NUMBERS.items()}

encode = msgspec.msgpack.Encoder(enc_hook=dict).encode  # the hook is for the default of ``Change.outcomes``
decode_request = msgspec.msgpack.Decoder(Request).decode
decode_response = msgspec.msgpack.Decoder(Response).decode


def pack_reads(reads: Sequence[Read]) -> Reads:
    """Return the action for the reads."""
    return Reads([(_NUMBERS[type(read)], Raw(encode(read))) for read in reads])


def unpack_reads(action: Reads) -> list[Read]:
    """Return the reads of the action. Raises LookupError or ValueError for a malformed one."""
    return [_READ_DECODERS[number].decode(fields) for number, fields in action.reads]


def unpack_results(reads: Sequence[Read], results: list[list[Any]]) -> list[list[Any]]:
    """Return the decoded results of the reads, with items of their own classes."""
    return [list(map(_ITEMS[type(read)], items)) for read, items in zip(reads, results, strict=True)]
