"""The actor directory: where the agents whose home is this node are active (SPEC.md section 8.6).

Guarantee: while the hosts of a type agree on who hosts it, each of its agents is active on one node only. Only an
agent's home activates it, and only after a *census*: every other node that may have the agent has listed what it has.
A node where an agent is active *claims* it at its home. Duplicate activations, which partitions cause, are therefore
found as soon as the partition heals; the one on the lowest node id survives.

The first message for an unknown agent triggers the census, not a change of hosts, so idle types cost nothing. The
result holds until this node may have become the home of more agents. A new host only takes agents away, so only that
host is asked; when a host goes, all are asked again. Rejected: gossiping activations (every node needs memory for
every agent), and a replicated table with a leader (a round of consensus per activation).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field

from zmqagents.protocol.agents.activations import SCAN_BATCH, ActivationDirectory, ActivationEntry
from zmqagents.protocol.agents.migration import MigrationManager
from zmqagents.protocol.effects import HostsSilent
from zmqagents.protocol.members.directory import HostsChanged
from zmqagents.protocol.members.placement import rendezvous_score
from zmqagents.protocol.state import NodeState
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.bounds import MAX_AGENTS
from zmqagents.protocol.wire.ids import AgentKey, NodeId, agent_type_of
from zmqagents.protocol.wire.records import Phase

BUSY_S = 120.0  # a census waits this long for a connected node; after that, its program has most likely hung
CUT_OFF_S = 5.0  # the same for a member without a path; if it were dead, the failure detector would have reported it
REPORT_AFTER_S = 5.0  # when to report which nodes a census is waiting for; handlers seldom block for longer
CENSUS_RETRY_S = 0.25  # after a link reset has lost the query or its response
RIVAL_RETRY_S = 1.0  # retry until the duplicate activation has ended
MAX_ENTRIES = 1_000_000  # about 200 MiB; further claims are counted and dropped
MAX_CONTESTED = 10_000
MAX_GONE = 4_096  # departed nodes to remember: as many as there are tombstones
CLAIM_BYTES = 1 << 16  # agent ids per CLAIM; keeps its header far below 1 MiB

SendFrame = Callable[[NodeId, f.DataFrame], bool]
"""Sends a data frame to a node; False if the node is not a member."""


@dataclass(slots=True)
class _Census:
    """Which nodes have listed their agents of one type."""

    answered: set[NodeId] = field(default_factory=set)
    asked: dict[NodeId, int] = field(default_factory=dict)
    """The token of the CENSUS that each node has yet to respond to."""
    since_s: float | None = None
    """When this census started; None while none is in progress."""
    reported: bool = False
    """Whether the missing responses have been reported."""
    cut_off: dict[NodeId, float] = field(default_factory=dict)
    """Nodes that have yet to respond but have no path, and since when."""
    ask_at_s: float = 0.0

    def close(self) -> None:
        """End the wait for responses."""
        self.since_s = None
        self.reported = False
        self.cut_off.clear()


class Claims:
    """Tracks the agents whose home is this node, and claims this node's agents at their homes.

    ``census_ended`` is called with a type whose census is complete.
    """

    def __init__(
        self,
        state: NodeState,
        activations: ActivationDirectory,
        migrations: MigrationManager,
        send: SendFrame,
        census_ended: Callable[[str], None],
        has_strangers: Callable[[], bool],
    ) -> None:
        self._state = state
        self._directory = state.directory
        self._activations = activations
        self._migrations = migrations
        self._send = send
        self._census_ended = census_ended
        self._has_strangers = has_strangers
        self._entries: dict[AgentKey, NodeId] = {}
        self._contested: dict[AgentKey, set[NodeId]] = {}
        """Nodes whose activation must end, because the entry's node, or this one, has a lower id."""
        self._censuses: dict[str, _Census] = {}
        self._open: dict[str, None] = {}
        self.stale: dict[str, deque[ActivationEntry] | None] = {}
        """Types whose agents may need claiming again, and which agents are still to be checked; None for all."""
        self._responses: deque[Iterator[None]] = deque()
        """Responses to CENSUS that need more than one loop iteration."""
        self._gone: dict[NodeId, None] = {}
        self._contests_at_s = 0.0
        self._last_token = 0
        self._all_identified = False
        """Whether every peer that was connected when this node joined has announced what it hosts."""
        self.forgotten = 0
        """Claims dropped because of MAX_ENTRIES."""

    # -- entries -----------------------------------------------------------------------------------------------

    def entry(self, key: AgentKey) -> NodeId | None:
        """The node that claims the agent, if any."""
        return self._entries.get(key)

    def arrives(self, activation: ActivationEntry, peer: NodeId) -> None:
        """The peer has handed the agent over. Other nodes that claim it hold duplicate activations."""
        known = {self._entries.pop(activation.key, peer), *self._contested.pop(activation.key, ())}
        for other in sorted(known - {peer, self._state.node_id}):
            self._resolve_duplicate(activation, other)

    def handed_over(self, key: AgentKey, node_id: NodeId) -> None:
        """This node is the agent's home, and has sent it to another host, which need not claim it."""
        if node_id in self._state.membership and node_id != self._state.node_id:
            self._entries.setdefault(key, node_id)

    def node_gone(self, node_id: NodeId) -> None:
        """A member left or seems dead: drop its claims. If it comes back, it is asked again."""
        self._ask_when_back(node_id)
        for key in [key for key, losers in self._contested.items() if node_id in losers]:
            self._resolved(key, node_id)
        for key in [key for key, where in self._entries.items() if where == node_id]:
            self._promote(key)
        for agent_type, census in self._censuses.items():
            census.answered.discard(node_id)
            if census.asked.pop(node_id, None) is not None:
                self._ask_soon(agent_type, census)

    def _ask_when_back(self, node_id: NodeId) -> None:
        self._gone[node_id] = None
        if len(self._gone) > MAX_GONE:
            del self._gone[next(iter(self._gone))]

    def link_lost(self, node_id: NodeId) -> None:
        """Queries and claims sent to the node may be lost: repeat them."""
        for agent_type, census in self._censuses.items():
            if census.asked.pop(node_id, None) is not None:
                self._ask_soon(agent_type, census)
        for activation in self._activations:
            if activation.claimed_at == node_id:
                activation.claimed_at = None
                self.stale[agent_type_of(activation.key)] = None

    def hosts_changed(self, change: HostsChanged) -> None:
        """A type's hosts have changed, and perhaps its agents' homes: renew its census and this node's claims."""
        if change.agent_type not in self._open and not self._directory.claimants(change.agent_type):
            self._censuses.pop(change.agent_type, None)
        census = self._censuses.get(change.agent_type)
        if census is not None:
            if change.lost or self._state.node_id in change.gained:
                census.answered.clear()
                census.asked.clear()
            else:
                census.answered.difference_update(change.gained)
                for node_id in change.gained:
                    census.asked.pop(node_id, None)
            self._ask_soon(change.agent_type, census)
        if change.agent_type in self._activations.types:
            self.stale[change.agent_type] = None
        if not self._gone.keys().isdisjoint(change.gained):
            self._open[change.agent_type] = None  # a partition has healed: check for duplicate activations now
            self._ask_soon(change.agent_type, self._censuses.setdefault(change.agent_type, _Census()))

    def _ask_soon(self, agent_type: str, census: _Census) -> None:
        if agent_type in self._open:
            census.ask_at_s = 0.0
            self._state.wake_by(0.0)

    # -- census ------------------------------------------------------------------------------------------------

    def is_known(self, agent_type: str, now_s: float) -> bool:
        """Whether the census of the type is complete. If not, it starts now, and ends with ``census_ended``."""
        census = self._censuses.get(agent_type)
        if census is None:
            census = self._censuses[agent_type] = _Census()
        missing = self._missing(agent_type, census)
        if not missing and not self._awaits_unidentified():
            census.close()
            return True
        if census.since_s is None:
            census.since_s = now_s
        missing = self._without_cut_off(census, missing, now_s)
        if self._is_over(agent_type, census, missing, now_s):
            census.close()
            return True
        self._open[agent_type] = None
        self._ask(agent_type, census, missing, now_s)
        return False

    def _awaits_unidentified(self) -> bool:
        """Whether a peer that was connected when this node joined has yet to announce what it hosts."""
        if not self._all_identified and not self._has_strangers():
            self._all_identified = self._state.membership.own.phase is not Phase.JOINING
            return False
        return not self._all_identified

    def _without_cut_off(self, census: _Census, missing: Iterable[NodeId], now_s: float) -> list[NodeId]:
        """Those of ``missing`` that may still respond. The others claim their agents when they are back."""
        awaited = []
        for node_id in missing:
            peer = self._state.peers.get(node_id)
            if peer is not None and peer.path is not None:
                census.cut_off.pop(node_id, None)
            elif now_s - census.cut_off.setdefault(node_id, now_s) >= CUT_OFF_S:
                census.answered.add(node_id)
                continue
            awaited.append(node_id)
        return awaited

    def _is_over(self, agent_type: str, census: _Census, missing: list[NodeId], now_s: float) -> bool:
        """Whether the census is complete or has timed out. Reports the nodes that delay it."""
        if not missing and not self._awaits_unidentified():
            return True
        waited_s = now_s - (census.since_s or now_s)
        is_over = waited_s >= BUSY_S
        if is_over:
            census.answered.update(missing)
            self._all_identified = True
        if is_over or (waited_s >= REPORT_AFTER_S and not census.reported):
            census.reported = True
            self._state.effects.append(HostsSilent(agent_type, tuple(missing), waited_s, is_over))
        return is_over

    def _missing(self, agent_type: str, census: _Census) -> list[NodeId]:
        own = self._state.node_id
        answered = census.answered
        return [node for node in self._directory.claimants(agent_type) if node != own and node not in answered]

    def _ask(self, agent_type: str, census: _Census, missing: Iterable[NodeId], now_s: float) -> None:
        view = self._directory.view(agent_type)
        for node_id in missing:
            if node_id in census.asked:
                continue
            self._last_token += 1
            if self._send(node_id, f.Census(self._last_token, agent_type, view)):
                census.asked[node_id] = self._last_token
        census.ask_at_s = now_s + CENSUS_RETRY_S
        self._state.wake_by(census.ask_at_s)

    def tick(self, now_s: float) -> None:
        """Repeat lost queries and time out old ones."""
        self._continue_responses()
        if self._contested:
            self._settle_contests(now_s)
        for agent_type in list(self._open):
            census = self._censuses[agent_type]
            if census.ask_at_s > now_s:
                self._state.wake_by(census.ask_at_s)
            elif self.is_known(agent_type, now_s):
                self._finish(agent_type)

    def _finish(self, agent_type: str) -> None:
        self._open.pop(agent_type, None)
        self._census_ended(agent_type)

    def asked(self, peer: NodeId, frame: f.Census) -> None:
        """Respond to a CENSUS with the local agents of the type whose home is the peer.

        If the peer sees other hosts than this node, also list those whose home it may believe itself to be.
        """
        self._responses.append(self._answer(peer, frame))
        self._continue_responses()

    def _continue_responses(self) -> None:
        for _ in range(len(self._responses)):
            answer = self._responses.popleft()
            if next(answer, _DONE) is not _DONE:
                self._responses.append(answer)
                self._state.wake_by(0.0)

    def _answer(self, peer: NodeId, frame: f.Census) -> Iterator[None]:
        """Send the response; yields after every SCAN_BATCH agents so that other work gets its turn."""
        left = deque(self._activations.of_type(frame.agent_type))
        while True:
            same_view = frame.view == self._directory.view(frame.agent_type)
            keys = []
            for _ in range(min(len(left), SCAN_BATCH)):
                activation = left.popleft()
                if self._activations.get(activation.key) is not activation or not activation.is_claimed(peer):
                    continue
                home = self._directory.last_home(activation.key)
                if home == peer or (not same_view and self._outranks_us(peer, activation.key)):
                    keys.append(activation.key)
                    if home == peer:
                        activation.claimed_at = peer
            chunks = _chunks(keys)
            for index, chunk in enumerate(chunks):
                self._send(peer, f.Claim(frame.token, not left and index == len(chunks) - 1, chunk))
            if not left:
                return
            yield

    def _outranks_us(self, peer: NodeId, key: AgentKey) -> bool:
        hosts = self._directory.hosts(agent_type_of(key))
        own = self._state.node_id
        if peer not in hosts or own not in hosts:
            return True
        return rendezvous_score(peer, key, hosts[peer].weight) >= rendezvous_score(own, key, hosts[own].weight)

    # -- claims ------------------------------------------------------------------------------------------------

    def claimed(self, peer: NodeId, frame: f.Claim, now_s: float) -> None:
        """Handle a CLAIM. One from a non-member is ignored; that node is asked once it is a member."""
        if self._state.membership.get(peer) is None:
            self._ask_when_back(peer)  # it won't repeat the claim by itself
            return
        for key in frame.agents:
            self._claimed(peer, key)
        if not frame.token or not frame.last:
            return
        for agent_type, census in self._censuses.items():
            if census.asked.get(peer) == frame.token:
                del census.asked[peer]
                census.answered.add(peer)
                if agent_type in self._open and self.is_known(agent_type, now_s):
                    self._finish(agent_type)
                return

    def _claimed(self, peer: NodeId, key: AgentKey) -> None:
        activation = self._activations.get(key)
        if activation is not None and activation.bound_for == peer:
            return  # we have just handed the agent to that peer
        if activation is not None and activation.is_claimed(peer):
            self._resolve_duplicate(activation, peer)
            return
        other = self._entries.get(key)
        if other is None or other == peer:
            if len(self._entries) < MAX_ENTRIES:
                self._entries[key] = peer
            else:
                self.forgotten += 1
            return
        winner, loser = min(other, peer), max(other, peer)
        self._entries[key] = winner
        self._contest(key, loser)
        self._send(winner, f.Rival(key, loser))

    def _resolve_duplicate(self, activation: ActivationEntry, other: NodeId) -> None:
        """The agent is active here and on another node: the activation on the lower node id survives.

        Ours ends only when the other node confirms its own by YIELD: the agent may have moved on since that claim.
        """
        if self._state.node_id < other:
            self._contest(activation.key, other)
            self._send(other, f.Yield(activation.key))
        else:
            known = self._entries.get(activation.key, other)
            winner, loser = min(known, other), max(known, other)
            self._entries[activation.key] = winner
            if loser != winner:
                self._contest(activation.key, loser)
                self._send(winner, f.Rival(activation.key, loser))
            self._contest(activation.key, self._state.node_id)
            self._send(winner, f.Rival(activation.key, self._state.node_id))

    def _contest(self, key: AgentKey, loser: NodeId) -> None:
        if key in self._contested or len(self._contested) < MAX_CONTESTED:
            self._contested.setdefault(key, set()).add(loser)

    def _resolved(self, key: AgentKey, loser: NodeId) -> None:
        losers = self._contested.get(key)
        if losers is not None:
            losers.discard(loser)
            if not losers:
                del self._contested[key]

    def _promote(self, key: AgentKey) -> None:
        """The entry is wrong: replace it with the lowest node that was to yield, or delete it if there is none."""
        other = min(self._contested.get(key, set()) - {self._state.node_id}, default=None)
        if other is None:
            del self._entries[key]
        else:
            self._resolved(key, other)
            self._entries[key] = other

    def _settle_contests(self, now_s: float) -> None:
        """Repeat YIELD and RIVAL: the two nodes may not have known each other, or the frame was lost with a link."""
        if self._contests_at_s <= now_s:
            self._contests_at_s = now_s + RIVAL_RETRY_S
            for key, losers in list(self._contested.items()):
                for loser in sorted(losers):
                    if not self._enforce(key, loser):
                        self._resolved(key, loser)
        self._state.wake_by(self._contests_at_s)

    def _enforce(self, key: AgentKey, loser: NodeId) -> bool:
        """Notify the nodes concerned that the loser's activation must end; False if it has ended."""
        own = self._state.node_id
        winner = self._entries.get(key)
        activation = self._activations.get(key)
        here = activation is not None and activation.is_claimed(loser)
        if loser == own and not here:
            return False
        if here and own not in self._contested.get(key, ()):
            return self._send(loser, f.Yield(key))
        return winner is not None and self._send(winner, f.Rival(key, loser))

    def rival(self, peer: NodeId, frame: f.Rival) -> None:
        """The home reports a duplicate of an agent here: end it if its node id is higher, or disclaim the agent."""
        activation = self._activations.get(frame.agent)
        if activation is None or not activation.is_claimed(frame.node) or activation.bound_for is not None:
            if activation is not None:
                activation.claimed_at = None  # if the agent stays after all, claim it again
            self._send(peer, f.Disclaim(frame.agent))
        elif self._state.node_id < frame.node:
            self._send(frame.node, f.Yield(frame.agent))

    def yielded(self, peer: NodeId, frame: f.Yield) -> None:
        """The peer has a duplicate of a local agent: ours ends if the peer's id is lower."""
        activation = self._activations.get(frame.agent)
        if activation is not None and activation.is_claimed(peer) and peer < self._state.node_id:
            self._migrations.evict(activation, peer)

    def disclaimed(self, peer: NodeId, frame: f.Disclaim) -> None:
        """The peer does not have the agent."""
        self._resolved(frame.agent, peer)
        if self._entries.get(frame.agent) == peer:
            self._promote(frame.agent)

    def review(self) -> None:
        """Where the homes of local agents have changed, claim the agents at the new ones."""
        while self.stale:
            agent_type, left = next(iter(self.stale.items()))
            if left is None:
                left = self.stale[agent_type] = deque(self._activations.of_type(agent_type))
            claims: dict[NodeId, list[AgentKey]] = {}
            for _ in range(min(len(left), SCAN_BATCH)):
                activation = left.popleft()
                if self._activations.get(activation.key) is not activation:
                    continue
                home = self._directory.home(activation.key)
                if home is None or home == self._state.node_id:
                    activation.claimed_at = None
                elif activation.claimed_at != home and activation.is_claimed(home):
                    activation.claimed_at = home
                    claims.setdefault(home, []).append(activation.key)
            for home, keys in claims.items():
                for chunk in _chunks(keys):
                    self._send(home, f.Claim(0, True, chunk))
            if left:
                self._state.wake_by(0.0)
                return
            del self.stale[agent_type]
            self._migrations.displaced(agent_type)


_DONE = object()


def _chunks(keys: list[AgentKey]) -> list[list[AgentKey]]:
    """Split the keys into lists that fit into a CLAIM; at least one, so that every response has a last CLAIM."""
    chunks: list[list[AgentKey]] = [[]]
    size = 0
    for key in keys:
        size += 4 * len(key) + 5  # at most, in UTF-8
        if chunks[-1] and (size > CLAIM_BYTES or len(chunks[-1]) >= MAX_AGENTS):
            chunks.append([])
            size = 4 * len(key) + 5
        chunks[-1].append(key)
    return chunks
