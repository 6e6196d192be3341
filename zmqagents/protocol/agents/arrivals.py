"""What a node does with a message that came for an agent (SPEC.md section 8.6): serve, hold, or send on.

A call for an agent that is not here is refused with MOVED, which costs its sender one exchange and leaves it with one
outcome to wait for; rejected: forwarding it, which would put the outcome into the hands of a third process. An event
is forwarded, because its sender waits for nothing, and kept until it is finished where it went.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto

from msgspec.structs import replace

from zmqagents.errors import LocalProtocolError
from zmqagents.protocol.agents.claims import Claims
from zmqagents.protocol.agents.duplicates import Duplicates
from zmqagents.protocol.agents.event_order import EventOrder
from zmqagents.protocol.agents.locations import Locations
from zmqagents.protocol.agents.moves import Moves
from zmqagents.protocol.agents.residents import ACTIVE, DRAINING, Held, Resident, Residents, Stay
from zmqagents.protocol.effects import EventDead, EventFinished, Incoming
from zmqagents.protocol.link.events import Origin, Receipt
from zmqagents.protocol.members.placement import Policy
from zmqagents.protocol.state import NodeState
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.ids import AgentKey, CallId, ChainId, NodeId, agent_type_of
from zmqagents.protocol.wire.records import LEAVING, Phase


class Hold(Enum):
    """The place of an agent can't be told yet."""

    HOLD = auto()


HOLD = Hold.HOLD

Tell = Callable[[NodeId, f.DataFrame], bool]


class Arrivals:
    """Messages for agents, from other nodes and from this one. ``tell`` sends a data frame to a member."""

    def __init__(
        self,
        state: NodeState,
        residents: Residents,
        locations: Locations,
        claims: Claims,
        moves: Moves,
        tell: Tell,
        *,
        routes: EventOrder,
        repeats: Duplicates,
    ) -> None:
        self._state = state
        self._directory = state.directory
        self._residents = residents
        self._locations = locations
        self._claims = claims
        self._moves = moves
        self._tell = tell
        self.routes = routes
        self.repeats = repeats
        self._serving: dict[tuple[NodeId, CallId], AgentKey] = {}
        self._adopting: dict[tuple[NodeId, CallId], None] = {}
        self._now_s = 0.0
        self._given_up = False
        self._refuses_events = False

    # -- where an agent is -------------------------------------------------------------------------------------

    def place(self, key: AgentKey, *, call: bool, now_s: float, chain: ChainId | None = None) -> NodeId | Hold | None:
        """Where the agent is for a message: here, on another node, nowhere (None), or not to be told yet.

        An agent that is active nowhere becomes active here, if this is its home.
        """
        resident = self._residents.get(key)
        if resident is not None:
            if resident.stay is ACTIVE or self._moves.is_open(resident, call=call, chain=chain):
                return self._state.node_id
            return HOLD
        return self._place_of_absent(key, now_s)

    def _place_of_absent(self, key: AgentKey, now_s: float) -> NodeId | Hold | None:
        own = self._state.node_id
        pinned = self._directory.pinned_at(key)
        if pinned is not None:
            return pinned
        agent_type = agent_type_of(key)
        policy = self._directory.policy(agent_type)
        record = self._state.membership.own
        if isinstance(policy, Policy) and not policy.keyed:
            here = agent_type in record.types and record.phase is Phase.ACTIVE
            return own if here else self._locations.balanced(agent_type, policy)
        home = self._directory.home(key)
        if home is None:
            return self._place_without_hosts(key, now_s)
        if home != own or agent_type not in record.types:  # a type of which only instances are hosted: an error says so
            return home
        return self._place_at_home(key, now_s)

    def _place_at_home(self, key: AgentKey, now_s: float) -> NodeId | Hold:
        entry = self._claims.entry(key)
        if entry is not None:
            return entry
        if self._claims.is_known(agent_type_of(key), now_s):
            self._residents.add(key, ACTIVE)
            return self._state.node_id
        self._residents.add(key, Stay.AWAITED)
        return HOLD

    def _place_without_hosts(self, key: AgentKey, now_s: float) -> NodeId | Hold | None:
        """While this node leaves, its handlers may need an agent that only nodes can have that leave, too."""
        if not self._locations.hosted_while_leaving(key):
            return None
        own = self._state.membership.own
        hosted = own.types.get(agent_type_of(key))
        if key in own.pinned or hosted is None or not Policy.named(hosted.policy).keyed:
            return own.node_id
        home = self._locations.leaving_host(key)
        return home if home != own.node_id else self._place_at_home(key, now_s)

    # -- calls -------------------------------------------------------------------------------------------------

    def enter(self, key: AgentKey, now_s: float, chain: ChainId | None = None) -> NodeId | Hold | None:
        """A call of this process is to be handled here: its place; if that is here, ``left`` follows."""
        resident = self._residents.get(key)
        if resident is not None and resident.stay is ACTIVE:
            resident.running += 1
            return self._state.node_id
        place = self.place(key, call=True, now_s=now_s, chain=chain)
        if place == self._state.node_id:
            self._begin(key)
        elif isinstance(place, bytes):
            self._disclaim(key, place)
            self._locations.learn(key, place)
        return place

    def enter_event(self, key: AgentKey, now_s: float) -> bool:
        """Whether an event of this process may be handled here at once, ahead of none that is on its way.

        If so, ``left`` follows.
        """
        if not self.routes.is_free(key) or self.place(key, call=False, now_s=now_s) != self._state.node_id:
            return False
        self._begin(key)
        return True

    def enter_active(self, key: AgentKey) -> bool:
        """As ``enter``, for an agent that is active here; False if it isn't."""
        resident = self._residents.get(key)
        if resident is None or resident.stay is not ACTIVE:
            return False
        resident.running += 1
        return True

    def left(self, key: AgentKey) -> None:
        """A handler that ``enter`` or an event of this process let in has ended."""
        resident = self._residents.get(key)
        if resident is not None:
            resident.running -= 1
            if resident.stay is DRAINING:
                self._moves.handler_ended(resident)

    def _begin(self, key: AgentKey) -> None:
        resident = self._residents.get(key)
        if resident is not None:
            resident.running += 1

    def call(self, peer: NodeId, frame: f.Request | f.Agent, now_s: float) -> None:
        """A call came: it is served, held, or answered with an error. ``served`` knows of it already."""
        key = frame.agent
        resident = self._residents.get(key)
        leaves = self._state.membership.own.phase is LEAVING
        if resident is not None and resident.stay is ACTIVE and type(frame) is f.Request and not leaves:
            resident.running += 1  # as it is most of the time
            self._serving[peer, frame.call_id] = key
            self._state.effects.append(Incoming(peer, None, frame))
            return
        if not key:  # an operation on the node itself
            self._state.effects.append(Incoming(peer, None, frame))
            return
        if isinstance(frame, f.Agent) and frame.operation == f.Operation.ADOPT:
            self._adopt(peer, frame)
            return
        if self._given_up:
            self._turn_away(peer, frame.call_id, key)
            return
        place = None if self._winds_down(peer, frame) else self.place(key, call=True, now_s=now_s, chain=frame.chain)
        if place == self._state.node_id:
            self._serve(peer, frame, key)
        elif isinstance(place, Hold):
            resident = self._residents.get(key)
            if resident is None:
                raise LocalProtocolError(f"nothing holds messages for {key}")
            self._residents.hold(resident, Held(peer, None, frame, now_s))
        else:
            self._refuse(peer, frame.call_id, key, place)

    def _winds_down(self, peer: NodeId, frame: f.Request | f.Agent) -> bool:
        """Whether the agent ends with this node, which leaves, and the call would only keep it from ending.

        Handlers here wait for others, and so do those of nodes that leave, too.
        """
        if not self._is_leaving or self._directory.home(frame.agent) is not None:
            return False
        return peer not in self._directory.leaving and not self._moves.chains.is_here(frame.chain)

    @property
    def _is_leaving(self) -> bool:
        return self._state.membership.own.phase is LEAVING

    def _serve(self, peer: NodeId, frame: f.Request | f.Agent, key: AgentKey) -> None:
        self._begin(key)
        self._serving[peer, frame.call_id] = key
        self._state.effects.append(Incoming(peer, None, frame))

    def _refuse(self, peer: NodeId, call_id: CallId, key: AgentKey, place: NodeId | None) -> None:
        if place is None:
            leaving = self._state.membership.own.phase is LEAVING
            text = "It is leaving the cluster." if leaving else "Its type is not registered there."
            self._answer(peer, f.Error(call_id, f.ErrorCode.UNDELIVERABLE, "", text, b""))
            return
        self._disclaim(key, place)
        self._answer(peer, f.Error(call_id, f.ErrorCode.MOVED, "", "", place))

    def refuse_events(self) -> None:
        """Begin no event that arrives from now on: this node leaves, and could not say any more that it has ended.

        Its publisher keeps it, and sends it to the agent's next home when the link ends.
        """
        self._refuses_events = True
        self.routes.hurry()

    def give_up(self) -> int:
        """This node leaves now, maybe with agents that could not go: send on the calls that wait for them.

        Returns how many there were. Calls that still come are sent on, too. Events that wait are unfinished: whoever
        published them sends them anew, and those of a process that has gone are dead.
        """
        self._given_up = True
        calls = self._residents.drop_calls()
        for peer, call_id, key in calls:
            self._turn_away(peer, call_id, key)
        for peer, event in self._residents.held_events():
            if peer == self._state.node_id or self._state.membership.get(peer) is None:
                self._state.effects.append(EventDead(event, "its agent's process has stopped", may_wait=True))
        return len(calls)

    def _turn_away(self, peer: NodeId, call_id: CallId, key: AgentKey) -> None:
        """Send a call on to the agent's next home, which may activate the agent: it is not claimed here any more."""
        if self._residents.get(key) is not None:
            self._residents.remove(key)
        home = self._directory.home(key)
        self._refuse(peer, call_id, key, None if home == self._state.node_id else home)

    def _disclaim(self, key: AgentKey, home: NodeId) -> None:
        """Whoever was sent here by the agent's home was sent by mistake. With a full link, the next one tells."""
        if home != self._state.node_id and home == self._directory.home(key):
            peer = self._state.peers.get(home)
            if peer is None or peer.link.has_room():
                self._tell(home, f.Disclaim(key))

    def _answer(self, peer: NodeId, frame: f.Reply | f.Error) -> None:
        if self._state.served.end(peer, frame.call_id):
            self._tell(peer, frame)

    def answered(self, peer: NodeId, frame: f.Reply | f.Error) -> None:
        """The application has answered a call, whether or not its caller is still there."""
        key = self._serving.pop((peer, frame.call_id), None)
        if key is None:
            return
        if (peer, frame.call_id) in self._adopting:
            del self._adopting[peer, frame.call_id]
            self._arrived(key)
        else:
            self.left(key)

    def cancelled(self, peer: NodeId, call_id: CallId) -> bool:
        """A CANCEL came: whether the call was held, and is answered now."""
        if not self._residents.drop_call(peer, call_id):
            return False
        self._answer(peer, f.Error(call_id, f.ErrorCode.CANCELLED, "", "", b""))
        return True

    # -- events ------------------------------------------------------------------------------------------------

    def event(self, peer: NodeId, receipt: Receipt, frame: f.Event, now_s: float) -> None:
        """An event came from a peer: each recipient's part is delivered, held, or forwarded."""
        if self._refuses_events:
            return
        is_plain = not (frame.hops or frame.losses or self.routes.ways or self.repeats.resent)
        if is_plain and len(frame.recipients) == 1:  # as it is most of the time
            resident = self._residents.get(frame.recipients[0])
            if resident is not None and resident.stay is ACTIVE:
                resident.running += 1
                self.repeats.began(receipt, frame, resident.key)
                self._state.effects.append(Incoming(peer, receipt, frame))
                return
        self._deliver(peer, receipt, frame, now_s)

    def own_event(self, frame: f.Event, origin: Origin | None, now_s: float) -> None:
        """An event that this node sends, its own or a forwarded one, is for agents here."""
        if origin is None:
            self._deliver(self._state.node_id, Receipt(len(frame.recipients)), frame, now_s)
        else:  # it goes nowhere: as if it had just come
            self._deliver(origin.peer, origin.receipt, replace(frame, hops=origin.hops), now_s)

    def hand_back(self, peer: NodeId, receipt: Receipt | None, frame: f.Event, rank: int) -> bool:
        """This node leaves, and has not finished an event for one agent: it follows the agent to its next home.

        That replaces ``left``. ``rank`` rises in the order of delivery. Returns False if there is no such home.
        """
        [key] = frame.recipients
        has_home = self._directory.hosts(agent_type_of(key)) or self._directory.pinned_at(key)
        if not self._is_leaving or not has_home:
            return False
        self.repeats.forget(frame, key)
        if receipt is None or peer not in self._state.membership:  # this node stands in for a publisher that is gone
            peer, receipt, frame = self._state.node_id, Receipt(1), replace(frame, hops=0)
        resident = self._residents.get(key)
        if resident is None:
            self._locations.forget(key)
            self.routes.send_on(frame, self._origin(peer, receipt, frame))
        else:
            self._residents.put_back(resident, Held(peer, receipt, frame, self._now_s, rank))
            self.left(key)
        return True

    def _origin(self, peer: NodeId, receipt: Receipt, frame: f.Event) -> Origin | None:
        """Of an event as it came; None if it is our own."""
        return None if peer == self._state.node_id else Origin(peer, receipt, frame.hops)

    def _deliver(self, peer: NodeId, receipt: Receipt, frame: f.Event, now_s: float) -> None:
        origin = self._origin(peer, receipt, frame)
        here: list[AgentKey] = []
        for key in frame.recipients:
            if self.repeats.is_copy(frame, key, origin):
                if origin is None and frame.token is not None and not self.repeats.is_running(frame, key):
                    self._state.effects.append(EventFinished(replace(frame, recipients=[key])))
                continue
            place = self.place(key, call=False, now_s=now_s)
            if self._refuses_events and self._residents.get(key) is not None:
                place = HOLD
            is_here = place == self._state.node_id
            if (is_here or isinstance(place, Hold)) and not self.routes.is_free(key, origin):
                # What came before it was forwarded when the agent was elsewhere, and is not finished.
                self.routes.follow(replace(frame, recipients=[key]), origin)
            elif is_here:
                here.append(key)
                self._begin(key)
                self.repeats.began(receipt, frame, key)
            elif isinstance(place, Hold):
                self._hold_event(peer, receipt, replace(frame, recipients=[key]), now_s)
            else:
                self._forward(peer, receipt, replace(frame, recipients=[key]), place)
        if here:
            part = frame if len(here) == len(frame.recipients) else replace(frame, recipients=here)
            self._state.effects.append(Incoming(peer, receipt, part))

    def _hold_event(self, peer: NodeId, receipt: Receipt, frame: f.Event, now_s: float) -> None:
        resident = self._residents.get(frame.recipients[0])
        if resident is None:
            raise LocalProtocolError(f"nothing holds events for {frame.recipients[0]}")
        self._residents.hold(resident, Held(peer, receipt, frame, now_s))

    def _forward(self, peer: NodeId, receipt: Receipt, frame: f.Event, place: NodeId | None) -> None:
        """Send an event for one agent on to where that is, and tell whoever sent it here."""
        if place is not None and peer != self._state.node_id:
            self._disclaim(frame.recipients[0], place)
            self._tell(peer, f.Moved(frame.recipients[0], place))
        self._send_on(peer, receipt, frame, place)

    def _send_on(self, peer: NodeId, receipt: Receipt, frame: f.Event, place: NodeId | None) -> None:
        origin = self._origin(peer, receipt, frame)
        if place is None:
            self.routes.bury(frame, origin, "no process hosts its type", may_wait=True)
            return
        self._locations.learn(frame.recipients[0], place)
        self.routes.send_on(frame, origin)

    # -- what was held -----------------------------------------------------------------------------------------

    def census_ended(self, agent_type: str) -> None:
        """A census has ended: the agents that were asked for are made here, or are elsewhere."""
        for resident in self._residents.of_type(agent_type):
            if resident.stay is not Stay.AWAITED:
                continue
            if resident.key not in self._residents.held:  # whoever asked has given up
                self._residents.remove(resident.key)
                continue
            home = self._directory.last_home(resident.key)
            entry = self._claims.entry(resident.key)
            if entry is None and home == self._state.node_id:
                resident.become(ACTIVE)
                self.release(resident)
            else:
                self.redirect(resident, entry if home == self._state.node_id else home)

    def unsettle(self, agent_type: str) -> None:
        """The hosts of a type have changed: agents that were asked for may have their home elsewhere now."""
        for resident in self._residents.of_type(agent_type):
            if resident.stay is Stay.AWAITED:
                home = self._directory.last_home(resident.key)
                if home != self._state.node_id:
                    self.redirect(resident, home)

    def release(self, resident: Resident) -> None:
        """Serve what was held: the agent is active here."""
        self._locations.learn(resident.key, self._state.node_id)
        for held in self._residents.take_held(resident):
            if isinstance(held.frame, f.Event):
                self._deliver(held.peer, held.receipt, held.frame, held.since_s)
            else:
                self._serve_held(held, held.frame)

    def _serve_held(self, held: Held, frame: f.Request | f.Agent) -> None:
        timeout_ms = frame.timeout_ms
        if timeout_ms is not None:
            timeout_ms = max(timeout_ms - int((self._now_s - held.since_s) * 1_000), 0)
            frame = replace(frame, timeout_ms=timeout_ms)
        self._serve(held.peer, frame, frame.agent)

    def redirect(self, resident: Resident, to: NodeId | None) -> None:
        """The agent is not here: whatever was held for it goes there."""
        key = resident.key
        held = self._residents.take_held(resident)
        self._residents.remove(key)
        if resident.told is not None:
            self._tell(resident.told, f.Disclaim(key))
        if to is None:
            self._locations.forget(key)
        else:
            self._locations.learn(key, to)
            if held:
                self._disclaim(key, to)
            senders = {message.peer: None for message in held if isinstance(message.frame, f.Event)}
            for peer in senders:
                self._tell(peer, f.Moved(key, to))
        for message in held:
            if isinstance(message.frame, f.Event):
                self._send_on(message.peer, message.receipt, message.frame, to)
            elif to is None:
                self._refuse(message.peer, message.frame.call_id, key, None)
            else:
                self._answer(message.peer, f.Error(message.frame.call_id, f.ErrorCode.MOVED, "", "", to))

    # -- adoption ----------------------------------------------------------------------------------------------

    def _adopt(self, peer: NodeId, frame: f.Agent) -> None:
        """An agent comes with its state."""
        key = frame.agent
        resident = self._residents.get(key)
        record = self._state.membership.own
        if resident is not None and resident.stay is not Stay.AWAITED:  # its sender has it no more
            self._moves.stays(resident, peer)
            self._answer(peer, f.Error(frame.call_id, f.ErrorCode.MOVED, "", "", self._state.node_id))
            return
        is_host = agent_type_of(key) in record.types and record.phase is Phase.ACTIVE
        if not is_host or self._directory.home(key) != self._state.node_id:  # its sender asks again
            self._refuse(peer, frame.call_id, key, None)
            return
        if resident is None:
            resident = self._residents.add(key, Stay.ARRIVING)
        else:
            resident.become(Stay.ARRIVING)
        self._claims.arrives(resident, peer)
        self._locations.learn(key, self._state.node_id)
        self._serving[peer, frame.call_id] = key
        self._adopting[peer, frame.call_id] = None
        self._state.effects.append(Incoming(peer, None, frame))

    def _arrived(self, key: AgentKey) -> None:
        """Its state is loaded; or could not be, and it begins anew."""
        resident = self._residents.get(key)
        if resident is None:
            return
        resident.become(ACTIVE)
        self.release(resident)
        self._moves.arrived(resident)

    # -- time and loss -----------------------------------------------------------------------------------------

    def tick(self, now_s: float) -> None:
        """The time, for what is held, and for copies of events."""
        self._now_s = now_s
        self.repeats.tick(now_s)

    def link_lost(self, peer: NodeId) -> None:
        """Nobody waits for the peer's calls any more. Its events that are held come again, unless it has gone."""
        self._residents.drop_peer(peer, events=self._state.membership.get(peer) is not None)
