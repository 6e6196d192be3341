"""Decides whether two runtimes of one process would share agents by accident.

A web app that creates a runtime for each session expects them to be separate, as AutoGen's are. Here they form a
cluster, and one user's message reaches another user's agent. So the second is refused, unless each has an instance id
of its own, which says that two hosts are meant. It doesn't matter who has set the ids. But one ``INSTANCE_ID``, or one
line that runs for each session, gives both the same.

The settings decide, and not the members' records: by the time those arrive, agents may have migrated. Nobody knows in
advance where a seed leads, so runtimes that both look for peers, or can be found, count as able to meet.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple, Protocol

from autogen_core import Agent

from zmqagents.config import RuntimeConfig
from zmqagents.errors import ConfigError
from zmqagents.keys import canonical_key
from zmqagents.protocol.wire.ids import AgentKey, agent_type_of
from zmqagents.runtime.activations.catalog import Catalog
from zmqagents.runtime.activations.persistence import snapshot_interval_s

_ANYWHERE = "anywhere"


class Claim(NamedTuple):
    """Agents that have one home: all of a keyed type, or one registered instance."""

    agent_type: str
    instance: AgentKey | None = None
    has_state: bool = False
    """Whether their class is known to have a state that a store would persist."""

    def overlaps(self, other: Claim) -> bool:
        """Return whether both include some agent."""
        if self.agent_type != other.agent_type:
            return False
        return self.instance is None or other.instance is None or self.instance == other.instance


class Claims:
    """The claims of one runtime."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self.pending: list[Claim] = []
        """Those whose registration is under way, and may still fail."""

    def __iter__(self) -> Iterator[Claim]:
        yield from self.pending
        factories = self._catalog.factories
        for agent_type, cls in factories.classes.items():
            if agent_type not in factories.stateless:
                yield claim_of(agent_type, cls)
        for key in self._catalog.registered_instances:
            yield claim_of(agent_type_of(key), self._catalog.class_of(key), key)

    def overlap(self, claim: Claim) -> bool:
        """Return whether one of them overlaps with ``claim``. Any thread may call this, so it iterates over copies."""
        # A claim enters the catalog before it leaves ``pending``, so reading in this order can't miss it.
        if any(map(claim.overlaps, self.pending.copy())):
            return True
        factories = self._catalog.factories
        instances = self._catalog.registered_instances
        if claim.agent_type in factories.classes:
            return claim.agent_type not in factories.stateless
        if claim.instance is not None:
            return claim.instance in instances
        return factories.hosts(claim.agent_type) and claim.agent_type in map(agent_type_of, instances.copy())


def claim_of(agent_type: str, cls: type[Agent] | None, instance: AgentKey | None = None) -> Claim:
    """Return the claim of a keyed type, or of one of its instances."""
    return Claim(agent_type, instance, has_state=cls is not None and snapshot_interval_s(cls) is not None)


class Host(Protocol):
    """A runtime of this process."""

    config: RuntimeConfig
    claims: Claims

    @property
    def given_name(self) -> str:
        """The instance id that the user has set, or empty."""

    @property
    def endpoints(self) -> tuple[str, ...]:
        """Where it listens; nowhere before its sockets are open."""


def require_sole_host(own: Host, claims: Iterable[Claim], others: Sequence[Host]) -> None:
    """Raise ConfigError if ``own`` would share any of these agents with one of the other running runtimes."""
    peers = [other for other in others if other.config.cluster == own.config.cluster]
    suspects = [other for other in peers if not _have_own_names(own, other)]
    if not suspects:
        return
    for claim in claims:
        for other in suspects:
            if not other.claims.overlap(claim):
                continue
            if _could_meet(own, other, peers) or (claim.has_state and _share_a_store(own.config, other.config)):
                raise _refusal(claim, own, other)


def _have_own_names(one: Host, other: Host) -> bool:
    return bool(one.given_name and other.given_name) and one.given_name != other.given_name


def _share_a_store(one: RuntimeConfig, other: RuntimeConfig) -> bool:
    """Return whether both name the same store, through which they would share states without ever meeting."""
    return one.state is not None and one.state == other.state


def _could_meet(own: Host, other: Host, peers: Sequence[Host]) -> bool:
    seeded = {port for host in (own, *peers) for port in _ports(host.config.seeds)}
    entrances = [_entrances(host, seeded) for host in (own, other)]
    if not all(entrances):
        return False
    if not any(_ANYWHERE in ways for ways in entrances) and entrances[0].isdisjoint(entrances[1]):
        return False  # as in AutoGen, the workers of two gRPC hosts are apart
    return not _secrets(own.config).isdisjoint(_secrets(other.config))


def _entrances(host: Host, seeded: set[str]) -> set[str]:
    """Return how a runtime gets peers: in ways that may lead anywhere, or else only by the ports of its forwarders."""
    config = host.config
    if config.discovery == "mdns" or config.seeds or config.port or seeded & _ports(host.endpoints):
        return {_ANYWHERE}
    return _ports(config.forwarders())


def _ports(endpoints: Iterable[str]) -> set[str]:
    """Return only the ports, since a machine has many names and addresses."""
    return {endpoint.rpartition(":")[2] for endpoint in endpoints}


def _secrets(config: RuntimeConfig) -> set[str]:
    """Return what a runtime's peers need one of. Unlike ``curve_secrets``, this touches no file."""
    keys = {canonical_key(key, config.cluster) for key in config.cluster_keys()}
    return keys or {"nothing" if config.insecure_lan else "the user key"}


def _refusal(claim: Claim, own: Host, other: Host) -> ConfigError:
    # The first words are those of AutoGen's gRPC host, which refuses this too.
    what = f"Agent type {claim.agent_type:.100}" if claim.instance is None else f"Agent {claim.instance:.100}"
    names = ""
    if own.given_name and own.given_name == other.given_name:
        names = f" (both have {own.given_name!r}, perhaps from INSTANCE_ID)"
    return ConfigError(
        f"{what} already registered with another running runtime of this process, in cluster {own.config.cluster!r}."
        " The two would share agents, so one user could get another's data. Use one runtime, with a key for each user:"
        f" AgentId({claim.agent_type!r:.100}, user_id); see docs/migrating-from-autogen.md#web-apps. If you mean two"
        f" hosts of the same agents, give each runtime its own instance_id{names}"
    )
