"""Migration of agents (SPEC.md section 8.6): when the node leaves, on a rebalance, or to end a duplicate activation.

An agent drains first: running handlers finish, new messages are held. Two guarantees conflict here. A message that a
running handler waits for must get in, or both would deadlock; but a steady stream of messages must not keep the agent
here for ever. So calls of a chain that has a handler running on the agent are always served; and as a handler may also
wait in ways that no chain shows, the agent is open to everything now and then, and closed for longer each time.

At most AT_ONCE agents are packed and sent at a time; the others keep working until their turn.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from zmqagents.protocol.agents.activations import SCAN_BATCH, ActivationDirectory, ActivationEntry, ActivationState
from zmqagents.protocol.agents.call_chains import Chains
from zmqagents.protocol.effects import Evicted, Fate, Pack
from zmqagents.protocol.link.calls import Adoption, window_of
from zmqagents.protocol.members.placement import Policy
from zmqagents.protocol.state import NodeState
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.ids import AgentKey, ChainId, NodeId, is_node_id

PATIENCE_S = 1.0
RETRY_S = 0.25  # after a refusal by the new home, which may not know yet that it is the home
_AGAIN = frozenset({f.ErrorCode.UNDELIVERABLE, f.ErrorCode.CANCELLED})  # CANCELLED: the new home is leaving, too
AT_ONCE = 256  # agents packed at the same time: enough to hide the round trip, and little work per turn


@dataclass(slots=True)
class _Move:
    """One agent's migration. While it drains, it is open to calls, then closed, then open to everything, and so on."""

    winner: NodeId | None
    """The node of the duplicate that survives; None if the agent moves to its home, with its state."""
    turn_s: float
    """When it is next closed or opened."""
    closed_s: float = 2 * PATIENCE_S
    """How long it is closed next time; it is then open for half as long."""
    calls: bool = True
    """Whether it accepts all calls now."""
    events: bool = False
    """Whether it accepts events now."""
    state: bytes | None = None
    packed: bool = False
    retry_s: float | None = None


class MigrationManager:
    """The migrations from one node. ``adopt`` sends an ADOPT call; False if the node is no longer a member."""

    def __init__(
        self,
        state: NodeState,
        activations: ActivationDirectory,
        chains: Chains,
        adopt: Callable[[NodeId, AgentKey, bytes, Adoption], bool],
        release: Callable[[ActivationEntry], None],
        redirect: Callable[[ActivationEntry, NodeId | None], None],
    ) -> None:
        """``release`` serves the held messages of an agent that is open to everything again.

        ``redirect`` removes an agent and redirects its held messages to the node; None if nobody hosts the type.
        """
        self._state = state
        self._activations = activations
        self.chains = chains
        self._adopt = adopt
        self._release = release
        self._redirect = redirect
        self._moves: dict[AgentKey, _Move] = {}
        self._queue: deque[ActivationEntry] = deque()
        """Agents to move, if another node can take them."""
        self._drained: deque[ActivationEntry] = deque()
        """Agents whose handlers have ended; they are packed first."""
        self._packed = 0
        self.state_bytes = 0
        """Total size of the saved states that are not handed over yet."""
        self.gone = 0
        """Number of agents that have left this node so far."""
        self._leaving = False
        self._now_s = 0.0
        """The time of the last tick, which is accurate enough here."""

    # -- what starts a move ------------------------------------------------------------------------------------

    def leave(self) -> None:
        """This node leaves: move every agent."""
        self._leaving = True
        self._queue.extend(self._activations)
        self._start_next()

    def _has_elsewhere(self, activation: ActivationEntry) -> bool:
        """Whether the agent's home is another node."""
        home = self._state.directory.home(activation.key)
        return home is not None and home != self._state.node_id

    @property
    def under_way(self) -> bool:
        """Whether any agent is moving or due to move."""
        return bool(self._moves or self._queue)

    @property
    def keys(self) -> list[AgentKey]:
        """The agents that are moving or due to move."""
        return [*self._moves, *(activation.key for activation in self._queue)]

    def displaced(self, agent_type: str) -> None:
        """The type's homes have changed: its agents follow if the policy is to rebalance, or if this node leaves."""
        if not self._leaving and self._state.directory.policy(agent_type) is not Policy.REBALANCE:
            return
        self._queue.extend(self._activations.of_type(agent_type))
        self._start_next()

    def evict(self, activation: ActivationEntry, winner: NodeId) -> None:
        """A duplicate on the node ``winner`` survives: the local activation drains, and its held messages go there.

        One whose state is still being loaded ignores this: its home repeats it.
        """
        move = self._moves.get(activation.key)
        if move is not None:
            move.winner = winner
            if activation.state is ActivationState.PACKED and move.packed:
                self._gone(activation, winner)
        elif activation.state is ActivationState.ACTIVE:
            self._start(activation, winner)

    def stays(self, activation: ActivationEntry, peer: NodeId) -> None:
        """The peer's duplicate ends after all, so the agent need not give way to it."""
        move = self._moves.get(activation.key)
        if move is not None and move.winner == peer:
            move.winner = None

    def arrived(self, activation: ActivationEntry) -> None:
        """The agent's state has been loaded: move it on if this node leaves."""
        if self._leaving:
            self._queue.append(activation)
            self._start_next()

    def _start_next(self) -> None:
        """Start the next moves: idle agents are packed, busy ones drain."""
        for _ in range(SCAN_BATCH):
            if self._packed >= AT_ONCE or not (self._drained or self._queue):
                return
            activation = (self._drained or self._queue).popleft()
            if self._activations.get(activation.key) is not activation:
                continue
            if activation.state is ActivationState.DRAINING:
                self.handler_ended(activation)
            elif activation.state is ActivationState.ACTIVE and self._has_elsewhere(activation):
                self._start(activation, None)
        self._state.wake_by(self._now_s)

    def _start(self, activation: ActivationEntry, winner: NodeId | None) -> None:
        activation.become(ActivationState.DRAINING)
        move = self._moves[activation.key] = _Move(winner, self._now_s + PATIENCE_S)
        self._state.wake_by(move.turn_s)
        self.handler_ended(activation)

    # -- its steps ---------------------------------------------------------------------------------------------

    def is_open(self, activation: ActivationEntry, *, call: bool, chain: ChainId | None) -> bool:
        """Whether the agent is draining but still accepts such a message; ``chain`` is the chain of a call."""
        if activation.state is not ActivationState.DRAINING or not activation.running:
            return False
        move = self._moves[activation.key]
        return (move.calls if call else move.events) or self.chains.is_at(activation.key, chain)

    def _turn(self, activation: ActivationEntry, move: _Move) -> None:
        """Close a draining agent, or open it again."""
        if move.calls:
            move.calls = move.events = False
            move.turn_s = self._now_s + move.closed_s
        else:
            move.calls = move.events = True
            move.turn_s = self._now_s + move.closed_s / 2
            move.closed_s *= 2
            self._release(activation)

    def handler_ended(self, activation: ActivationEntry) -> None:
        """A handler of the agent has ended: if it was the last one, the draining agent is packed."""
        if activation.state is not ActivationState.DRAINING or activation.running:
            return
        if self._packed >= AT_ONCE:
            self._drained.append(activation)
            return
        move = self._moves[activation.key]
        activation.become(ActivationState.PACKED)
        self._packed += 1
        if self._gives_way(move):
            self._gone(activation, move.winner)
        else:
            self._state.effects.append(Pack(activation.key))

    def _gives_way(self, move: _Move) -> bool:
        """Whether the agent gives way to a duplicate on a node that is still a member."""
        if move.winner is not None and self._state.membership.get(move.winner) is None:
            move.winner = None
        return move.winner is not None

    def packed(self, key: AgentKey, state: bytes | None) -> None:
        """The agent's state has been saved; None if there is nothing to keep."""
        activation = self._activations.get(key)
        move = self._moves.get(key)
        if activation is None or move is None or activation.state is not ActivationState.PACKED:
            return
        move.state = state
        move.packed = True
        self.state_bytes += len(state or b"")
        self._send_off(activation, move)

    def _send_off(self, activation: ActivationEntry, move: _Move) -> None:
        move.retry_s = None
        home = self._state.directory.home(activation.key)
        if self._gives_way(move):
            self._gone(activation, move.winner)
        elif home is None or home == self._state.node_id:
            self._cancel(activation)
        elif move.state is None:
            self._gone(activation, home)
        elif too_large := self._state.too_large_for(home, move.state):
            self._gone(activation, home, too_large)
        elif self._state.pending.has_room(home, window_of(len(move.state), None)) and self._adopt(
            home, activation.key, move.state, Adoption(activation.key, home)
        ):
            activation.bound_for = home
        else:
            self._retry_later(move)

    def _retry_later(self, move: _Move) -> None:
        move.retry_s = self._now_s + RETRY_S
        self._state.wake_by(move.retry_s)

    def adoption_ended(self, adoption: Adoption, outcome: f.Reply | f.Error | Fate) -> None:
        """An ADOPT call has ended."""
        activation = self._activations.get(adoption.key)
        move = self._moves.get(adoption.key)
        if activation is None or move is None or activation.bound_for != adoption.to:
            return
        activation.bound_for = None
        if isinstance(outcome, f.Reply):
            self._gone(activation, adoption.to)
        elif isinstance(outcome, f.Error) and outcome.code == f.ErrorCode.MOVED:
            there = outcome.payload if is_node_id(outcome.payload) else adoption.to
            self._gone(activation, there, "it is active there already")
        elif isinstance(outcome, f.Error) and outcome.code not in _AGAIN:
            text = f"{outcome.exception} {outcome.text}".strip()
            self._gone(activation, adoption.to, f"its state could not be loaded there: {text}")
        else:
            self._retry_later(move)

    def _cancel(self, activation: ActivationEntry) -> None:
        """Cancel the move: this node is the agent's home again, or there is no other."""
        self._end(activation)
        activation.become(ActivationState.ACTIVE)
        self._release(activation)
        self._start_next()

    def _gone(self, activation: ActivationEntry, to: NodeId | None, lost: str = "") -> None:
        """The agent has left this node; ``lost`` says why its state was lost, if it was."""
        self._end(activation)
        self.gone += 1
        self._state.effects.append(Evicted(activation.key, to, lost))
        self._redirect(activation, to)
        self._start_next()

    def _end(self, activation: ActivationEntry) -> None:
        move = self._moves.pop(activation.key)
        self._packed -= 1
        self.state_bytes -= len(move.state or b"")

    # -- time --------------------------------------------------------------------------------------------------

    def tick(self, now_s: float) -> None:
        """Take the steps that are due."""
        self._now_s = now_s
        self._start_next()
        for key, move in list(self._moves.items()):
            activation = self._activations.get(key)
            if activation is None:
                continue
            if move.retry_s is not None:
                if move.retry_s <= now_s:
                    self._send_off(activation, move)
                else:
                    self._state.wake_by(move.retry_s)
            elif activation.running:
                if move.turn_s <= now_s:
                    self._turn(activation, move)
                self._state.wake_by(move.turn_s)
