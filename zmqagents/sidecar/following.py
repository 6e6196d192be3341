"""Makes a sidecar host the types that C# processes offer, with their subscriptions and content types."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from itertools import chain

from autogen_core import TypeSubscription

from zmqagents._logging import Log
from zmqagents.errors import ConfigError
from zmqagents.protocol.members.csharp import HANDLERS_POLICY, HANDLERS_SUFFIX
from zmqagents.protocol.members.placement import Policy
from zmqagents.protocol.wire.records import Phase, Record
from zmqagents.runtime.api.client import ZmqAgentRuntime, internals_of
from zmqagents.sidecar.payloads import RelayedPayloads
from zmqagents.sidecar.proxy import Hosting, Proxy

logger = Log("zmqagents.sidecar")


class _ServedType:
    """One agent type, from when a C# process first offers it."""

    def __init__(self, runtime: ZmqAgentRuntime, name: str) -> None:
        self._runtime = runtime
        self._name = name
        self._hosting = Hosting(is_announced=False)
        self._copies: dict[str, TypeSubscription] = {}
        self._absence: asyncio.TimerHandle | None = None

    async def register(self) -> None:
        """Register the type's proxies. Raises ConfigError or ValueError."""
        if not Policy(self._runtime.config.placement(self._name).policy or Policy.BY_KEY).keyed:
            raise ConfigError("the setting `placements` gives it a keyless policy, under which no state is stored")
        await self._runtime.register_factory(
            self._name, lambda: Proxy(self._runtime, self._hosting), expected_class=Proxy
        )

    async def follow(self, hosts: list[Record], *, is_stale: bool) -> None:
        """Announce the type while it has C# hosts, and for ``discovery_timeout_s`` longer, so that one can restart.

        ``is_stale`` says that the sidecar's record has to be published in any case.
        """
        if not hosts:
            # The subscriptions stay. Publishers remember those of a member that leaves, but not those that it removes.
            self._absence = self._absence or asyncio.get_running_loop().call_later(
                self._runtime.config.discovery_timeout_s, lambda: self._announce(is_hosted=False)
            )
            return
        if self._absence is not None:
            self._absence.cancel()
            self._absence = None
        topics = {one.match for host in hosts for one in host.subscriptions.values() if one.agent_type == self._name}
        for topic in topics - self._copies.keys():
            self._copies[topic] = TypeSubscription(topic, self._name)
            await self._runtime.add_subscription(self._copies[topic])
        for topic in self._copies.keys() - topics:
            await self._runtime.remove_subscription(self._copies.pop(topic).id)
        if is_stale or not self._hosting.is_announced:
            self._announce(is_hosted=True)

    def _announce(self, *, is_hosted: bool) -> None:
        if is_hosted:
            logger.info("sidecar-type-served", "serving agent type %r", self._name)
        else:
            logger.info("sidecar-type-unhosted", "no C# process hosts agent type %r any more", self._name)
        self._hosting.is_announced = is_hosted
        internals_of(self._runtime).announce(self._name, is_hosted=is_hosted)


class Follower:
    """Keeps the sidecar's record in step with those of the C# processes."""

    def __init__(self, runtime: ZmqAgentRuntime, payloads: RelayedPayloads) -> None:
        self._runtime = runtime
        self._payloads = payloads
        self._types: dict[str, _ServedType] = {}
        self._refused: set[str] = set()

    async def run(self, changed: asyncio.Event) -> None:
        """Follow the members whenever ``changed`` is set, until this is cancelled."""
        while True:
            changed.clear()
            hosts = self._hosts()
            for name in hosts.keys() - self._types.keys() - self._refused:
                await self._add(name)
            has_new_readers = self._payloads.learn(chain.from_iterable(hosts.values()))
            for name, served in self._types.items():
                await served.follow(hosts[name], is_stale=has_new_readers)
            await changed.wait()

    def _hosts(self) -> defaultdict[str, list[Record]]:
        """Return the active C# hosts of each durable type, oldest first."""
        hosts = defaultdict(list)
        for record in sorted(internals_of(self._runtime).members(), key=lambda member: member.started_ms):
            for name, hosted in record.types.items():
                if hosted.policy == HANDLERS_POLICY and record.phase is Phase.ACTIVE:
                    hosts[name.removesuffix(HANDLERS_SUFFIX)].append(record)
        return hosts

    async def _add(self, name: str) -> None:
        served = _ServedType(self._runtime, name)
        try:
            await served.register()
        except (ConfigError, ValueError) as error:  # C# allows names that AutoGen refuses; the other types must go on
            logger.error("sidecar-type-refused", "agents of type %r can't be served: %s", name, error)  # noqa: TRY400
            self._refused.add(name)
        else:
            self._types[name] = served
