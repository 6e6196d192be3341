"""Distinguishes a handler's own faults from outages, which use up no attempt."""

from __future__ import annotations

from zmqagents.errors import PeerLost, StateError, StoreError
from zmqagents.runtime.durable.announcements import Announcements
from zmqagents.runtime.serialization.exceptions import A_PEER, THE_STORE, UNAVAILABLE

LOST_PEER = "@lost"
"""A peer that was lost during a nested call, which may have been the cause."""


def unavailable_in(error: BaseException) -> str | None:
    """What the attempt could not reach: ``LOST_PEER``, or as in ``mark_unavailable``. None for any other error.

    An exception that the handler has wrapped in another one is the handler's own.
    """
    if isinstance(error, StateError) and isinstance(error.__cause__, (StoreError, PeerLost)):
        return unavailable_in(error.__cause__)
    if UNAVAILABLE in vars(error):
        dependency = vars(error)[UNAVAILABLE]
        return dependency if isinstance(dependency, str) else None
    if isinstance(error, StoreError):
        return None if error.is_permanent else THE_STORE
    if isinstance(error, PeerLost):
        return LOST_PEER
    members = getattr(error, "exceptions", None)  # of an exception group, as a TaskGroup raises
    if isinstance(members, tuple) and members and all(isinstance(member, BaseException) for member in members):
        found = [unavailable_in(member) for member in members]
        if None not in found:
            return LOST_PEER if LOST_PEER in found else found[0]
    return None


async def is_outage(error: BaseException, announcements: Announcements) -> bool:
    """An agent type that no process has hosted lately is a mistake, not an outage."""
    dependency = unavailable_in(error)
    if dependency is None or dependency in (THE_STORE, A_PEER, LOST_PEER):
        return dependency is not None
    try:
        return await announcements.is_known_type(dependency)
    except StoreError:
        return True


def as_final(error: BaseException) -> BaseException:
    """Mark the stored exception of another job as no outage, since every retry of its parent would get it again."""
    if unavailable_in(error) is not None:
        vars(error)[UNAVAILABLE] = None
    return error
