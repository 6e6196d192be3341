"""Hashes a call's arguments for a turn, which stores the hashes itself, since an answer is another job."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import batched
from typing import Any

from zmqagents.runtime.durable.core.entries import Entry
from zmqagents.runtime.durable.replay.digests import Arguments, KnownDigests

_OBJECT_BYTES = 8  # of each object in ``Entry.attributes``


class _Recognized(set[bytes]):
    """The stored digests, and those that ``is_key`` accepts. A turn has only hashes of the latter."""

    def __init__(self, is_key: Callable[[str], bool]) -> None:
        self._is_key = is_key

    def __bool__(self) -> bool:
        return True

    def __contains__(self, digest: object) -> bool:
        return super().__contains__(digest) or (isinstance(digest, bytes) and self._is_key(digest.hex()))


@dataclass(frozen=True)
class CallDigests:
    """The hashes of one call."""

    key: str
    """Tells it from the concurrent calls of its name."""
    arguments: str
    """What a replay compares. It equals ``key``, unless that also covers variables outside the caller's code."""
    forms: list[list[str]]
    """JSON data by which ``after_deploy`` recognizes these arguments."""
    objects: list[Any]
    """Its plain objects, which neither hash covers."""
    attributes: list[str]
    """A hash of the public attributes of each."""

    @classmethod
    def of(cls, call: Callable[[], Any], owner: asyncio.Task[Any] | None) -> CallDigests:
        """Hash a call. The variables of the functions that ``owner`` runs count as its arguments."""
        return cls._of(call, owner, KnownDigests())

    @classmethod
    def after_deploy(
        cls,
        call: Callable[[], Any],
        owner: asyncio.Task[Any] | None,
        *,
        forms: Iterable[list[str]],
        is_key: Callable[[str], bool] | None,
    ) -> CallDigests:
        """Hash a call as it was stored before its classes gained fields, if it was.

        Args:
            call: The call.
            owner: As for ``of``.
            forms: Those of the stored calls.
            is_key: Recognizes the keys of the stored calls without forms; None if there are none.
        """
        known = KnownDigests()
        if is_key is not None:
            known.stored = _Recognized(is_key)
            known.has_earlier_release = True
        for form in forms:
            arguments, closure, sparse = map(bytes.fromhex, form)
            known.load(Entry("step", (), 0, arguments=arguments, closure=closure, sparse=sparse))
        return cls._of(call, owner, known)

    @classmethod
    def _of(cls, call: Callable[[], Any], owner: asyncio.Task[Any] | None, known: KnownDigests) -> CallDigests:
        keyed = compared = Entry("step", (), 0)
        described = Arguments(call, None, known)  # stored keys were made without an owner
        described.describe(keyed, is_concurrent=True)
        entries = [keyed]
        if keyed.closure:
            entries.append(compared := Entry("step", (), 0))
            described = Arguments(call, owner, known)
            described.describe(compared, is_concurrent=False)
        return cls(
            key=keyed.fingerprint.hex(),
            arguments=compared.arguments.hex(),
            forms=[[entry.arguments.hex(), entry.closure.hex(), entry.sparse.hex()] for entry in entries],
            objects=described.objects,
            attributes=[bytes(digest).hex() for digest in batched(compared.attributes, _OBJECT_BYTES, strict=True)],
        )
