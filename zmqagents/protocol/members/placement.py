"""Placement of agents and load balancing of messages, as pure functions (SPEC.md section 8.1).

*Keyed* policies give every agent one home, by weighted rendezvous hashing. Nodes that know the same hosts compute the
same home without communicating. When a host joins or leaves, only the homes that it gains or had change (Thaler and
Ravishankar 1998, "Using name-based mappings to increase hit rates"). Weights follow Schindelhauer and Schomaker (2005):
score = weight / -ln(u). Rejected: consistent hashing on a ring, whose shares are uneven without hundreds of virtual
nodes per host.

Under a *stateless* policy, the sender's ``Balancer`` chooses a host for each message. ``least_loaded``
takes the less loaded of two random hosts (Mitzenmacher 2001, "The power of two choices in randomized load balancing").
A sender knows only its own load, so if all senders chose the host that looks best, they would overload it together.
``round_robin`` is smooth weighted round robin, which spreads a heavy host's turns over the round.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Iterable, Mapping
from enum import StrEnum

from zmqagents.protocol.wire.ids import AgentKey, NodeId
from zmqagents.protocol.wire.records import HostedType

MAX_ROUNDS = 1_024  # groups with a round-robin state; beyond that, the oldest is dropped


class Policy(StrEnum):
    """How a type's agents, or the messages to them, are spread over its hosts. The values are those in records."""

    BY_KEY = "by_key"
    REBALANCE = "rebalance"
    LEAST_LOADED = "least_loaded"
    ROUND_ROBIN = "round_robin"
    RANDOM = "random"
    LOCAL_FIRST = "local_first"

    @property
    def keyed(self) -> bool:
        """Whether each agent has one home; otherwise any host handles any message."""
        return self in _KEYED

    @classmethod
    def named(cls, text: str) -> Policy:
        """Return the policy of that name.

        An unknown one counts as ``by_key``; its hosts know it, and redirect messages.
        """
        return _POLICIES.get(text, cls.BY_KEY)


_KEYED = frozenset({Policy.BY_KEY, Policy.REBALANCE})
_POLICIES = {policy.value: policy for policy in Policy}


def rendezvous_score(node_id: NodeId, agent: AgentKey, weight: int) -> float:
    """Return a host's weighted rendezvous score for an agent; the highest wins. Weight 0 always scores 0."""
    digest = hashlib.blake2b(node_id + agent.encode(), digest_size=8).digest()
    uniform = ((int.from_bytes(digest, "big") >> 12) + 0.5) / (1 << 52)  # 52 bits: a double holds it, and it is below 1
    return weight / -math.log(uniform)


def rendezvous_home(agent: AgentKey, hosts: Iterable[tuple[NodeId, int]]) -> NodeId | None:
    """Return the agent's home among ``hosts``, pairs of node id and weight; None if there are none."""
    best = 0.0
    home: NodeId | None = None
    for node_id, weight in hosts:
        score = rendezvous_score(node_id, agent, weight)
        if home is None or score > best or (score == best and node_id < home):
            best, home = score, node_id
    return home


class Balancer:
    """Chooses a host for each message that a node sends under a stateless policy. Only round robin has a state.

    Shares are proportional to the hosts' weights. A host of weight 0 gets nothing, unless all weights are 0: then all
    shares are equal.
    """

    def __init__(self) -> None:
        self._rounds: dict[str, _RoundRobin] = {}

    def choose(
        self,
        policy: Policy,
        group: str,
        hosts: Mapping[NodeId, HostedType],
        own: NodeId,
        load_of: Callable[[NodeId], int],
        random: Callable[[], float],
    ) -> NodeId | None:
        """Choose the host of the next message; None if there are none. ValueError for a keyed policy.

        Each ``group`` of messages has its own round. ``load_of`` gives the number of messages in flight to a host,
        ``random`` numbers in [0, 1).
        """
        if policy.keyed:
            raise ValueError(f"{policy.value} gives agents homes: see rendezvous_home")
        shares = _shares(hosts)
        if len(shares) <= 1:
            return next(iter(shares), None)
        if policy is Policy.ROUND_ROBIN:
            return self._round(group, shares, random).turn(shares)
        if policy is Policy.RANDOM:
            return _draw(shares, random)
        if policy is Policy.LOCAL_FIRST and own in shares:
            return own
        return _less_loaded(shares, load_of, random)

    def _round(self, group: str, shares: Mapping[NodeId, int], random: Callable[[], float]) -> _RoundRobin:
        round_robin = self._rounds.get(group)
        if round_robin is None or not round_robin.has(shares):
            self._rounds.pop(group, None)
            if len(self._rounds) >= MAX_ROUNDS:
                del self._rounds[next(iter(self._rounds))]
            round_robin = self._rounds[group] = _RoundRobin(shares, random)
        return round_robin


class _RoundRobin:
    """Smooth weighted round robin: each turn, every host earns its weight; the richest is chosen and pays the sum."""

    def __init__(self, hosts: Iterable[NodeId], random: Callable[[], float]) -> None:
        # Ties are broken in a random order, so that not all nodes begin with the same host.
        order = sorted((random(), host) for host in hosts)
        self._credits = {host: 0 for _, host in order}

    def has(self, hosts: Mapping[NodeId, int]) -> bool:
        """Return whether the round is over exactly these hosts."""
        return self._credits.keys() == hosts.keys()

    def turn(self, shares: Mapping[NodeId, int]) -> NodeId:
        """Return the next host."""
        credit_of = self._credits
        for host in credit_of:
            credit_of[host] += shares[host]
        richest = max(credit_of, key=credit_of.__getitem__)
        credit_of[richest] -= sum(shares.values())
        return richest


def _shares(hosts: Mapping[NodeId, HostedType]) -> dict[NodeId, int]:
    """Return the weights of the hosts that may be chosen; all 1 if every weight is 0."""
    shares = {node_id: hosted.weight for node_id, hosted in hosts.items() if hosted.weight}
    return shares or dict.fromkeys(hosts, 1)


def _draw(shares: Mapping[NodeId, int], random: Callable[[], float]) -> NodeId:
    """Draw a host with a probability proportional to its share; ``shares`` must not be empty."""
    point = random() * sum(shares.values())
    for host, share in shares.items():
        point -= share
        if point < 0:
            return host
    return host  # reached only if the product was rounded up to the sum


def _less_loaded(shares: dict[NodeId, int], load_of: Callable[[NodeId], int], random: Callable[[], float]) -> NodeId:
    """Return whichever of two random hosts has fewer messages in flight per share; the first if equal."""
    first = _draw(shares, random)
    second = _draw({host: share for host, share in shares.items() if host != first}, random)
    # load / share, compared without division: shares are integers of any size.
    return second if load_of(second) * shares[first] < load_of(first) * shares[second] else first
