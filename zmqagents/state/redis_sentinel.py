"""Follows the primary that Sentinel names, also through a planned failover.

After ``SENTINEL FAILOVER`` the former primary accepts writes for another ten seconds, and then discards them. Its
clients are not notified. But the promoted replica leaves it at once, which its ``ROLE`` shows. Only then are the
sentinels asked: all of them, since at first only the one that got the command knows.

*Rejected:* subscribing to the sentinels' events, which takes a connection to each, and is silent when that breaks.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from typing import Any, TypeAlias

from redis.asyncio import Redis
from redis.asyncio.sentinel import MasterNotFoundError
from redis.exceptions import RedisError

Address: TypeAlias = tuple[str, int]

CHECK_S = 0.02  # a failover loses the writes of this long, which the journal repeats
SUSPICION_S = 15.0  # a sentinel that the URL doesn't name may lead the failover; the others then learn of it late
ASK_S = 0.25

_PROMOTING = ("select_slave", "send_slaveof_noone", "wait_promotion")
_PROMOTED = ("reconf_slaves", "update_config")  # its own record still has the former address


class FailoverInProgressError(MasterNotFoundError):
    """A replica is being promoted, so what the primary accepts now would be lost."""


async def primary_of(service: str, sentinels: Sequence[Address], options: dict[str, Any]) -> Address:
    """Return the primary in the latest configuration that a sentinel has. Raises what redis-py does."""
    clients: list[Any] = [Redis(host=host, port=port, **options) for host, port in sentinels]
    try:
        responses = await asyncio.gather(*(_state_at(client, service) for client in clients))
        known = [(client, state) for client, state in zip(clients, responses, strict=True) if isinstance(state, dict)]
        epoch = max((int(state["config-epoch"]) for _, state in known), default=0)
        latest = [(client, state) for client, state in known if int(state["config-epoch"]) == epoch]
        if any(state.get("failover-state") in _PROMOTING for _, state in latest):
            raise FailoverInProgressError(f"a failover of {service!r} is in progress")
        for client, state in latest:
            if state.get("failover-state") in _PROMOTED:
                host, port = await client.sentinel_get_master_addr_by_name(service)
                return host.decode() if isinstance(host, bytes) else host, int(port)
        for _, state in latest:
            if not (state["is_sdown"] or state["is_odown"]):
                return state["ip"], state["port"]
    finally:
        for client in clients:
            await client.aclose()
    answers = zip(sentinels, responses, strict=True)
    errors = [f"{host}:{port} - {error}" for (host, port), error in answers if isinstance(error, Exception)]
    raise MasterNotFoundError(" : ".join(filter(None, [f"No master found for {service!r}", ", ".join(errors)])))


async def _state_at(client: Any, service: str) -> dict[str, Any] | Exception | None:
    try:
        state: dict[str, Any] | None = (await client.sentinel_masters()).get(service)
    except (RedisError, OSError) as error:
        return error
    return state


class ReplicaWatch:
    """Decides when one connection reads its primary's ``ROLE``, and when it asks the sentinels."""

    def __init__(self, address: Address) -> None:
        self.address = address
        self._replicas: set[tuple[bytes, bytes]] = set()
        self._checked_s = -math.inf
        self._suspicious_until_s = -math.inf
        self._ask_at_s = -math.inf

    def is_due(self, now_s: float) -> bool:
        """Return whether the next request has to wait for a check."""
        return now_s - self._checked_s >= CHECK_S

    def must_ask(self, role: Sequence[Any], now_s: float) -> bool:
        """Take the response to ``ROLE``. Returns whether the server may have been replaced."""
        is_primary = role[0] == b"master"
        replicas = {(host, port) for host, port, *_ in role[2]} if is_primary else set()
        if not is_primary or self._replicas - replicas:
            self._suspicious_until_s = now_s + SUSPICION_S
            self._ask_at_s = now_s
        self._replicas = replicas
        self._checked_s = now_s
        return self._ask_at_s <= now_s < self._suspicious_until_s

    def has_asked(self, now_s: float) -> None:
        """Postpone the next query, as the sentinels still name this server or are silent.

        A slow one must not hold up most requests.
        """
        self._ask_at_s = now_s + max(ASK_S, 4 * (now_s - self._checked_s))
