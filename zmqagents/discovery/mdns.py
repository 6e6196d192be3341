"""Finds peers by multicast DNS: DNS-SD service ``_zmqagents._tcp.local.`` (RFC 6762, RFC 6763), with zeroconf.

A node announces one instance, named by its node id, and queries the others. ``advert`` defines its record, and
``interfaces`` chooses the interfaces. Decisions made here:

* No probing (``cooperating_responders``): instance names are random, so the second that RFC 6762 section 8.1 takes to
  find conflicts would be wasted. If two nodes had the same name, both would continue.
* No ``ServiceBrowser``: it reports an instance only once and soon queries only every hour, so the end of an outage
  would go unnoticed. Its first four queries each list every known instance, which is costly when many nodes start.
  Instead, one node of a link queries every 10 to 15 s, and all nodes report the answers again.
* Queries ask for multicast answers only (QM), because several processes of a host share port 5353. Peers that exist
  at the start are found by a one-shot query (``oneshot``), which takes milliseconds.
* On Linux, the sockets of a node that uses loopback alone are tied to that interface, because zeroconf listens on the
  wildcard address: otherwise the whole network could ask what runs here. Elsewhere, only answers are filtered.
* The goodbye is sent once, as in RFC 6762 section 10.1, and not three times in 250 ms, as zeroconf does. A record that
  stays in a cache costs one failed connection.
* Nothing draws from the global generator of ``random``, which the application may have seeded; see ``jitter``.
* A host without multicast is no error. One warning says what to use instead.

zeroconf limits its cache (10,000 records) and packet sizes; what is stored in addition is limited in ``advert`` and
below.

With over 300 processes on one link, discovery slows down, so groups that have never met take longer to merge.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import socket
import sys
from functools import partial
from typing import TYPE_CHECKING, Any

from zeroconf import (  # type: ignore[attr-defined]  # the DNS classes are exported, but missing in its __all__
    DNSIncoming,
    DNSOutgoing,
    DNSPointer,
    DNSQuestion,
    DNSText,
    Error,
    RecordUpdate,
    RecordUpdateListener,
    Zeroconf,
)
from zeroconf.asyncio import AsyncServiceInfo, AsyncZeroconf

from zmqagents._logging import Log
from zmqagents._platform import environment
from zmqagents.discovery.advert import MAX_PEERS, PeerFilter, clusters_seen, dialable, write_txt
from zmqagents.discovery.interfaces import (
    MAX_INTERFACES,
    LocalAddress,
    NetworkInterface,
    choose,
    joinable,
    list_adapters,
    multicast_error,
    with_permission_hint,
)
from zmqagents.discovery.jitter import Answers, answer_truncated_queries_at_once, delay_answers_ourselves
from zmqagents.discovery.oneshot import ask
from zmqagents.discovery.threaded import THREAD_NAME, ThreadedDiscovery
from zmqagents.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from zmqagents.discovery.base import Advertisement, DiscoveredPeer, Found

logger = Log(__name__)

SERVICE_TYPE = "_zmqagents._tcp.local."
# On loopback, answers to the one-shot query take 1 to 3 ms, or up to 60 ms if more processes are busy than there are
# cores. A later answer is still used; that peer has also heard our announcement.
QUIET_S = 0.1  # silence after which no more answers are expected
SETTLE_S = 0.2  # the longest wait while answers keep coming
ANSWERS_S = 1.0  # how long late answers to the one-shot query are used
QUERY_EVERY_S = 10.0  # and up to half as much again, at random
ANSWERS_PER_S = 20  # the interval grows so that all nodes of a link together multicast no more than this
MAX_RESOLVING = 16  # queries under way for records that came without their TXT; ours never do
RESOLVE_QUERIES = 3  # for each of those, ANSWERS_S apart

_TYPE_PTR = 12  # RFC 1035 section 3.2.2
_TYPE_A, _TYPE_TXT, _TYPE_AAAA, _TYPE_SRV = 1, 16, 28, 33
_CLASS_IN = 1  # RFC 1035 section 3.2.4
_FLAGS_QUERY = 0
_FLAGS_ANSWER = 0x8400  # an authoritative response
_LINK_IS_GONE = (errno.ENETUNREACH, errno.ENETDOWN, errno.EADDRNOTAVAIL, errno.ENODEV)


class MdnsDiscovery(ThreadedDiscovery):
    """Finds the nodes of one cluster, on this host or on the links of chosen interfaces.

    ``interfaces`` is "loopback", "all" (at most 8 interfaces; containers' bridges only if there is nothing better),
    or names ("eth0") and addresses ("10.0.0.5", "fd00::5"). ``settle_s`` limits the wait in ``settled``.
    """

    def __init__(self, *, interfaces: str | Sequence[str] = "loopback", settle_s: float = SETTLE_S) -> None:
        super().__init__(MdnsFinder(interfaces, settle_s))


class _Listener(RecordUpdateListener):
    """Passes on the records of each multicast response once zeroconf has cached them."""

    def __init__(self, on_change: Callable[[list[RecordUpdate], float], None]) -> None:
        super().__init__()
        self._on_change = on_change

    def async_update_records(self, zc: Zeroconf, now: float, records: list[RecordUpdate]) -> None:
        del zc
        asyncio.get_running_loop().call_soon(self._on_change, records, now)


class MdnsFinder:
    """Does the work of MdnsDiscovery, in the event loop in which it is started."""

    def __init__(self, interfaces: str | Sequence[str], settle_s: float) -> None:
        self._interfaces = (interfaces,) if isinstance(interfaces, str) else tuple(interfaces)
        if not self._interfaces or not all(self._interfaces):
            raise ConfigError("interfaces is empty: write 'loopback', 'all', or a list of names or addresses")
        if settle_s < 0:
            raise ConfigError(f"settle_s is {settle_s}: write a number of seconds, or 0 to skip the wait")
        self._settle_s = settle_s
        self._found: Found | None = None
        self._filter: PeerFilter | None = None
        self._zeroconf: AsyncZeroconf | None = None
        self._querying: asyncio.Task[None] | None = None
        self._heard: set[str] = set()
        """The instances that were multicast in this query interval."""
        self._announcing: asyncio.Task[Any] | None = None
        self._queries: list[asyncio.DatagramTransport] = []
        self._queries_timer: asyncio.TimerHandle | None = None
        self._query_id = environment.current.entropy.randrange(1, 1 << 16)
        """It must differ from that of other processes, since zeroconf ignores a copy of a recent packet."""
        self._resolving: dict[str, asyncio.Task[None]] = {}
        self._asked_s: float | None = None
        self._last_found_s = 0.0
        self._answered_s = 0.0
        """When our own record was last multicast."""
        self._closing: asyncio.Task[None] | None = None

    async def start(self, own: Advertisement, found: Found) -> None:
        """Announce ``own`` and browse. Raises ConfigError for an unknown interface or an invalid endpoint."""
        write_txt(own)  # raises before anything is open
        self._found = found
        logging.getLogger("zeroconf").addFilter(_is_worth_logging)  # never added twice
        try:
            await self._open(own)
        except BaseException:
            await self.stop()
            raise

    async def settled(self) -> None:
        """Wait until no answer has come for 0.1 s, but at most for ``settle_s``."""
        if self._asked_s is None:
            return
        loop = asyncio.get_running_loop()
        while self._closing is None:
            until = min(self._asked_s + self._settle_s, max(self._asked_s, self._last_found_s) + QUIET_S)
            left = until - loop.time()
            await asyncio.sleep(max(0.0, left))  # at least one turn of the event loop, for queued callbacks
            if left <= 0:
                return

    def clues(self) -> list[str]:
        """Describe the processes found in other clusters. May be called from another thread."""
        if self._filter is None:
            return []
        return clusters_seen(self._filter.own.cluster, list(self._filter.others.values()))

    async def stop(self) -> None:
        """Say goodbye and close everything, which takes milliseconds."""
        if self._closing is None:
            self._closing = asyncio.create_task(self._close(), name="mdns close")
        await asyncio.shield(self._closing)

    async def _open(self, own: Advertisement) -> None:
        adapters = list_adapters()
        locals_ = self._choose(adapters)
        if not locals_:
            return
        host = [address for adapter in adapters for address in adapter.addresses]
        beyond = {local.index for local in locals_ if not local.is_loopback}
        zone = str(*beyond) if len(beyond) == 1 else None
        networks = [network for adapter in adapters for network in adapter.networks]
        self._filter = PeerFilter(own, host_addresses=host, networks=networks, loopback_only=not beyond, zone=zone)
        try:
            self._zeroconf = AsyncZeroconf(
                interfaces=[local.index if local.is_ipv6 else local.address for local in joinable(locals_)]
            )
            delay_answers_ourselves(self._zeroconf.zeroconf, partial(_multicast, self._zeroconf.zeroconf))
            await self._zeroconf.zeroconf.async_wait_for_start()
        except (OSError, Error) as error:
            logger.warning(
                "mdns-start-failed", "mDNS can't be started (%s); peers are not discovered: %s", error, _advice()
            )
            if self._zeroconf is not None:
                await self._zeroconf.async_close()
                self._zeroconf = None
            return
        zeroconf = self._zeroconf.zeroconf
        answer_truncated_queries_at_once(zeroconf)
        if not beyond:
            _bind_to_interface(zeroconf, locals_[0].interface)
        zeroconf.async_add_listener(_Listener(self._on_change), None)
        await self._announce(own)
        await self._ask(locals_)
        if not beyond and self._announcing is not None:  # loopback needs no repetitions, which every node has to parse
            asyncio.get_running_loop().call_soon(self._announcing.cancel)
        querying = self._query(zeroconf, self._filter, repeatedly=bool(beyond))
        self._querying = asyncio.create_task(querying, name="mdns query")

    async def _query(self, zeroconf: Zeroconf, peer_filter: PeerFilter, *, repeatedly: bool) -> None:
        """Ask for multicast answers: once if the one-shot query has found nobody, then periodically."""
        query = DNSOutgoing(_FLAGS_QUERY)
        query.add_question(DNSQuestion(SERVICE_TYPE, _TYPE_PTR, _CLASS_IN))
        await asyncio.sleep(ANSWERS_S)
        if not self._last_found_s:
            zeroconf.async_send(query)
        loop = asyncio.get_running_loop()
        while repeatedly:
            jitter = environment.current.random.uniform(1.0, 1.5)
            interval_s = max(QUERY_EVERY_S, len(self._heard) / ANSWERS_PER_S) * jitter
            self._heard.clear()
            peer_filter.repeat()
            answered_s = self._answered_s
            await asyncio.sleep(max(answered_s + interval_s - loop.time(), 0.0))
            if self._answered_s == answered_s:  # else another node has asked meanwhile
                self._answered_s = loop.time()
                zeroconf.async_send(query)
                await asyncio.sleep(ANSWERS_S)

    def _choose(self, adapters: Sequence[NetworkInterface]) -> tuple[LocalAddress, ...]:
        choice = choose(self._interfaces, adapters, multicast_error)
        for interface, error in choice.broken:
            logger.warning(
                "multicast-failed",
                "No multicast on %s (%s); peers are not discovered there: %s",
                interface,
                error,
                _advice(),
            )
        if choice.over_cap:
            text = "mDNS uses %d interfaces at most and leaves out %s; name the ones to use: interfaces=[...]"
            logger.warning("mdns-interfaces-exceeded", text, MAX_INTERFACES, ", ".join(choice.over_cap))
        if not choice.addresses and not choice.broken:
            logger.warning(
                "multicast-unavailable",
                "No interface of this host carries multicast; peers are not discovered: %s",
                _advice(),
            )
        return choice.addresses

    async def _announce(self, own: Advertisement) -> None:
        """Register our instance, if it has an address."""
        info = _service_info(own)
        if info is None or self._zeroconf is None or self._zeroconf.zeroconf.done:
            return
        announcing = await self._zeroconf.async_register_service(info, cooperating_responders=True)
        self._announcing = asyncio.ensure_future(announcing)

    async def _ask(self, locals_: Sequence[LocalAddress]) -> None:
        """Send the one-shot query from each address."""
        out = DNSOutgoing(_FLAGS_QUERY, multicast=False, id_=self._query_id)
        out.add_question(DNSQuestion(SERVICE_TYPE, _TYPE_PTR, _CLASS_IN))
        (query,) = out.packets()
        for local in locals_:
            try:
                self._queries.append(await ask(query, local, self._on_answer))
            except OSError as error:
                text = "Multicast from %s (%s) failed (%s); peers may not be discovered there: %s"
                logger.warning("multicast-failed", text, local.interface, local.address, error, _advice())
        loop = asyncio.get_running_loop()
        self._asked_s = loop.time()
        self._queries_timer = loop.call_later(ANSWERS_S, self._close_queries)

    def _on_answer(self, data: bytes) -> None:
        """Report the peers in an answer to the one-shot query."""
        answer = DNSIncoming(data)
        if not answer.valid or not answer.is_response() or answer.id != self._query_id:
            return
        for record in answer.answers():
            if isinstance(record, DNSText) and _is_our_service(record.name) and self._filter is not None:
                self._report(self._filter.peer_of(record.name, record.text))

    def _on_change(self, updates: list[RecordUpdate], now_ms: float) -> None:
        """Handle records that were multicast, were withdrawn or have expired."""
        if self._filter is None or self._zeroconf is None or self._closing is not None:
            return
        expired: dict[str, bool] = {}
        for update in updates:
            record = update.new
            if isinstance(record, DNSPointer) and record.key == SERVICE_TYPE:
                expired[record.alias] = record.is_expired(now_ms)
            elif isinstance(record, DNSText) and _is_our_service(record.name) and not record.is_expired(now_ms):
                expired.setdefault(record.name, False)
                if update.old is None:  # its content has changed
                    self._heard.discard(record.name)
        for name, is_gone in expired.items():
            if is_gone:
                self._filter.forget(name)
                self._heard.discard(name)
            elif name.startswith(self._filter.own.node_id.hex()):
                self._answered_s = asyncio.get_running_loop().time()
            elif name not in self._heard:
                self._look_up(self._zeroconf.zeroconf, self._filter, name)

    def _look_up(self, zeroconf: Zeroconf, peer_filter: PeerFilter, name: str) -> None:
        """Report an instance from zeroconf's cache, or ask for its records."""
        try:
            info = AsyncServiceInfo(SERVICE_TYPE, name)
        except Error as error:
            peer_filter.reject(name, repr(error))
            return
        if len(self._heard) < MAX_PEERS:
            self._heard.add(name)
        info.load_from_cache(zeroconf)
        if info.text:
            self._read(info)
        elif name not in self._resolving and len(self._resolving) < MAX_RESOLVING:
            self._resolving[name] = asyncio.create_task(self._resolve(zeroconf, info), name=f"mdns resolve {name:.80}")

    async def _resolve(self, zeroconf: Zeroconf, info: AsyncServiceInfo) -> None:
        """Query the records of an instance that came without its TXT record.

        Not with ``async_request``, which draws from the application's random generator.
        """
        try:
            for _ in range(RESOLVE_QUERIES):
                zeroconf.async_send(_query_for(info))
                await asyncio.sleep(ANSWERS_S)  # ``_on_change`` reports a complete answer at once
                if info.load_from_cache(zeroconf):
                    break
            if info.text:
                self._read(info)
        except Error as error:
            logger.debug("mdns-request-failed", "mDNS request for %.80r: %r", info.name, error)
        finally:
            self._resolving.pop(info.name, None)

    def _read(self, info: AsyncServiceInfo) -> None:
        if self._filter is not None:
            self._report(self._filter.peer_of(info.name, info.text, addresses=info.parsed_addresses(), port=info.port))

    def _report(self, peer: DiscoveredPeer | None) -> None:
        if peer is not None and self._found is not None and self._closing is None:
            self._last_found_s = asyncio.get_running_loop().time()
            self._found(peer)

    def _close_queries(self) -> None:
        if self._queries_timer is not None:
            self._queries_timer.cancel()
        for question in self._queries:
            question.close()
        self._queries.clear()

    async def _close(self) -> None:
        tasks: list[asyncio.Task[Any]] = [*self._resolving.values()]
        tasks += [task for task in (self._announcing, self._querying) if task is not None]
        for task in tasks:
            task.cancel()
        self._close_queries()
        if self._zeroconf is not None:
            goodbye = self._zeroconf.zeroconf.generate_unregister_all_services()
            if goodbye is not None:
                self._zeroconf.zeroconf.async_send(goodbye)
            await self._zeroconf.async_close()
        await asyncio.gather(*tasks, return_exceptions=True)


def _service_info(own: Advertisement) -> AsyncServiceInfo | None:
    """Return the service for zeroconf to announce; None if there is no endpoint."""
    endpoints = dialable(own.endpoints)
    if not endpoints:
        return None
    label = own.node_id.hex()
    return AsyncServiceInfo(
        SERVICE_TYPE,
        f"{label}.{SERVICE_TYPE}",
        port=endpoints[0][1],
        properties=write_txt(own),
        server=f"{label}.local.",
        parsed_addresses=list(dict.fromkeys(str(address).partition("%")[0] for address, _port in endpoints)),
    )


def _query_for(info: AsyncServiceInfo) -> DNSOutgoing:
    """Return a query for the records of an instance, and for its addresses once its host is known."""
    query = DNSOutgoing(_FLAGS_QUERY)
    for record_type in (_TYPE_SRV, _TYPE_TXT):
        query.add_question(DNSQuestion(info.name, record_type, _CLASS_IN))
    if info.server is not None:
        for record_type in (_TYPE_A, _TYPE_AAAA):
            query.add_question(DNSQuestion(info.server, record_type, _CLASS_IN))
    return query


def _multicast(zeroconf: Zeroconf, answers: Answers) -> None:
    response = DNSOutgoing(_FLAGS_ANSWER)
    for answer in answers:
        response.add_answer_at_time(answer, 0)
    for additional in {record for records in answers.values() for record in records}.difference(answers):
        response.add_additional_answer(additional)
    zeroconf.async_send(response)


def _is_worth_logging(record: logging.LogRecord) -> bool:
    """Reject zeroconf's traceback for a packet of ours, such as the goodbye, on a link that has just gone.

    The runtime follows such changes by itself. The program's own use of zeroconf, in other threads, is still logged.
    """
    error = record.exc_info[1] if record.exc_info else None
    return not (record.threadName == THREAD_NAME and isinstance(error, OSError) and error.errno in _LINK_IS_GONE)


def _advice() -> str:
    return with_permission_hint("use seeds=['tcp://host:port'] or broker_url= to reach other processes")


def _is_our_service(name: str) -> bool:
    return name.lower().endswith(f".{SERVICE_TYPE}")


def _bind_to_interface(zeroconf: Zeroconf, interface: str) -> None:
    """Let the sockets hear this interface only. Linux 5.7 and later allow that without privileges."""
    if sys.platform == "linux":
        for reader in zeroconf.engine.readers:
            with socket.socket(fileno=os.dup(reader.fileno)) as alias:
                try:
                    alias.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())
                except OSError as error:
                    logger.debug("mdns-binding-failed", "Can't tie mDNS to %s: %s", interface, error)
