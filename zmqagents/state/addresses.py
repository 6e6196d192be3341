"""Resolves the names of a store's servers, also while the name server is slow or down.

A lookup that gets no timely answer *guesses* the name's last addresses. Otherwise, one broken connection during a DNS
outage would cost the store for the rest of the outage. But the connection may have broken because the name was switched
to a new primary, and the former one may still accept writes. So a store checks its guesses before each request, and
reconnects once an answer contradicts one. The repair of failovers then restores what only the former primary has got.

*Rejected:* a longer wait for the answer, which a sentinel's timeout doesn't allow.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import closing, suppress
from contextvars import ContextVar
from functools import partial
from threading import Thread

from zmqagents._platform.threads import in_daemon_thread
from zmqagents._tasks import create_task
from zmqagents.state.timeouts import Countdown

_LOOKUP_S = 0.5  # a working name server answers sooner; a sentinel gets only 1 s for the lookup and the connection
_ASK_AGAIN_S = 2.0  # between the lookups of a name whose addresses are still a guess
_THREAD = "zmqagents-resolver"

_last_addresses: dict[str, list[str]] = {}
"""By host name, for all stores of this process. Each answer is a new list, even if it equals the one before."""


class Guesses:
    """The guesses on which one store's connection rests."""

    def __init__(self) -> None:
        self.unconfirmed: dict[str, list[str]] = {}
        self.corrections: dict[str, list[str]] = {}
        """The answers that have contradicted a guess, until the next connection uses them."""
        self._ask_at_s = 0.0
        self._lookups: dict[str, Thread] = {}

    def add(self, host: str, addresses: list[str]) -> None:
        """Note that the connection uses an earlier answer."""
        self.unconfirmed[host] = addresses
        self._ask_at_s = asyncio.get_running_loop().time() + _ASK_AGAIN_S

    def check(self) -> list[str]:
        """Return the hosts whose guesses have proved wrong since the last check, and ask again for the unanswered."""
        wrong = []
        for host, guessed in list(self.unconfirmed.items()):
            answer = _last_addresses.get(host)
            if answer is guessed or answer is None:  # a name that is gone offers nothing better, but may come back
                continue
            del self.unconfirmed[host]
            if not set(guessed).issubset(answer):
                self.corrections[host] = answer
                wrong.append(host)
        self._ask_again()
        return wrong

    def _ask_again(self) -> None:
        now_s = asyncio.get_running_loop().time()
        if now_s < self._ask_at_s:
            return
        self._ask_at_s = now_s + _ASK_AGAIN_S
        for host in self.unconfirmed:
            if host not in self._lookups or not self._lookups[host].is_alive():
                self._lookups[host] = Thread(target=_try_to_look_up, args=[host], name=_THREAD, daemon=True)
                self._lookups[host].start()


current_guesses: ContextVar[Guesses | None] = ContextVar("zmqagents_guesses", default=None)
"""Those of the store that is connecting. redis-py stands between it and the lookup, so they can't be an argument."""


async def resolve_addresses(host: str) -> list[str]:
    """Return the IP addresses of a host, or its last ones while no name server responds. Raises OSError."""
    guesses = current_guesses.get() or Guesses()
    # Another lookup could be late again, and a name whose answers rotate would then never stop causing reconnections.
    if host in guesses.corrections:
        return guesses.corrections.pop(host)
    last = _last_addresses.get(host)
    if last is None:
        return await in_daemon_thread(partial(_look_up, host), _THREAD)
    answer = await _timely_answer(host)
    if answer is not None:
        return answer
    guesses.add(host, last)
    return last


async def _timely_answer(host: str) -> list[str] | None:
    """Resolve the host. Returns None after ``_LOOKUP_S``, or after a temporary failure."""
    lookup = create_task(in_daemon_thread(partial(_look_up, host), _THREAD))
    with closing(Countdown(_LOOKUP_S, lookup.cancel)):
        try:
            await asyncio.wait([lookup])
        finally:
            lookup.cancel()
    if lookup.cancelled() or _is_temporary(lookup.exception()):
        return None
    return lookup.result()


def _is_temporary(error: BaseException | None) -> bool:
    return isinstance(error, socket.gaierror) and error.errno == socket.EAI_AGAIN


def _try_to_look_up(host: str) -> None:
    with suppress(OSError):
        _look_up(host)


def _look_up(host: str) -> list[str]:
    """Resolve the host, and remember the answer. One that comes too late for its caller still serves the next one."""
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except UnicodeError as error:
        raise OSError(f"invalid host name: {error}") from None
    except socket.gaierror as error:
        if not _is_temporary(error):  # the name is gone, and its addresses may now be another server's
            _last_addresses.pop(host, None)
        raise
    addresses = list(dict.fromkeys(_text_of(address) for *_, address in found))
    _last_addresses[host] = addresses
    return addresses


def _text_of(address: tuple[object, ...]) -> str:
    has_ipv6_scope = any(address[3:])
    return f"{address[0]}%{address[3]}" if has_ipv6_scope else str(address[0])
