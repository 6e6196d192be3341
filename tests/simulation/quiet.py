"""A quiet member that implements only what SPEC.md section 13 requires; full members have to cope with it.

It handles every message at once. It uses the real handshakes and links, since the layers above them are under test.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from msgspec.structs import replace

from tests.simulation.connections import Callback, Dial
from tests.simulation.network import Network
from tests.simulation.shell import Dialler, PathEvents
from tests.unit.protocol.builders import make_record, reply
from zmqagents.errors import WireCode
from zmqagents.protocol.connections.handshake import Handshaker
from zmqagents.protocol.effects import CallEnded, CallFailure
from zmqagents.protocol.link.calls import Adoption
from zmqagents.protocol.link.events import Origin, Sent
from zmqagents.protocol.link.peer import Peer
from zmqagents.protocol.link.windows import weight_bytes, weight_of_event
from zmqagents.protocol.members.membership import MemberChange, MemberEvent
from zmqagents.protocol.state import NodeLimits, NodeState
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.bounds import MAX_EVENT_HOPS
from zmqagents.protocol.wire.codec import decode_envelope, encode_envelope, pack_records, unpack_records
from zmqagents.protocol.wire.ids import ANYONE, AgentKey, NodeId, PathId, agent_type_of
from zmqagents.protocol.wire.records import HostedType, Phase, Record

TICK_S = 0.05
PULL_EVERY_S = 1.0
JOINS_WITHIN_S = 3.0
STUCK_AFTER_S = 5.0
"""How long something waits for a connection with its peer."""
SEEK_EVERY_S = 1.0
ASK_EVERY_S = 2.0


@dataclass(eq=False)
class QuietCall:
    """A call that it has made to an agent, and how it ended."""

    key: AgentKey
    message_id: str
    begun_s: float
    moves: int = 0
    outcome: f.Reply | f.Error | CallFailure | None = None


class QuietMember(Dialler):
    """The process ``name``, which can be dialled at ``place`` if it ``listens``."""

    def __init__(
        self, network: Network, name: str, place: str, identity: NodeId, seeds: Sequence[str], *, listens: bool
    ) -> None:
        super().__init__(network, name, place, identity)
        record = make_record(name, phase=Phase.JOINING, label=place, endpoints=(f"data://{place}",) * listens)
        started_ms = int(1_000 * network.now_s)
        hosted = {"clerk": HostedType("by_key", 1)}
        record = replace(record, node_id=identity, types=hosted, started_ms=started_ms, quiet=1)
        self._state = NodeState(record, NodeLimits(), self.now_s, on_link_lost=self._link_lost)
        self._handshaker = Handshaker(self._state)
        self._peers = self._state.peers
        self.membership, self.directory = self._state.membership, self._state.directory
        self.agents: dict[AgentKey, NodeId | None] = {}
        """Those that are active here, and the home that knows of it."""
        self._elsewhere: dict[AgentKey, NodeId] = {}
        """Agents whose home this is, and who claims them."""
        self.ran: list[tuple[AgentKey, str]] = []
        self.hearings: list[tuple[float, AgentKey, str]] = []
        self.dead: list[tuple[AgentKey, str]] = []
        self.sent_anew: dict[str, float] = {}
        self._ways: dict[tuple[AgentKey, NodeId, int], list[NodeId]] = {}
        """Where the unfinished events of one route went: later ones follow them."""
        self.asked: list[QuietCall] = []
        self.published: dict[str, list[AgentKey]] = {}
        self._seeds = [f"data://{seed}" for seed in seeds]
        self._asked_s: dict[int, float] = {}
        """When it was last asked on a path who is there."""
        self._pulls = 0
        self._left = False
        self._pull_at_s = 0.0
        self._answered_s = self.now_s
        self.endpoint = f"data://{place}"
        network.listeners.update(dict.fromkeys(record.endpoints, self))
        self._look_for_seeds()
        self._tick()

    @property
    def node(self) -> QuietMember:
        """What others have as a part of their own."""
        return self

    @property
    def now_s(self) -> float:
        return self.network.now_s

    @property
    def record(self) -> Record:
        return self.membership.own

    def knows(self, other: Any) -> bool:
        """Whether the other is a live member here, as it is now."""
        return bool(self.membership.get(other.node_id) == other.node.record)

    # -- time --------------------------------------------------------------------------------------------------

    def _tick(self) -> None:
        if self.alive:
            self.do(self._look)
            self.network.after(TICK_S, self._tick)

    def _look(self) -> None:
        now_s = self.now_s
        self._handshaker.repeat_hellos(now_s)
        has_asked = all(peer.sync.is_done for peer in self._peers.values()) and self._answered_s > self.started_s
        if self.record.phase is Phase.JOINING and (has_asked or now_s - self.started_s >= JOINS_WITHIN_S):
            self._publish(phase=Phase.ACTIVE)
        if now_s >= self._pull_at_s:
            self._pull_at_s = now_s + PULL_EVERY_S
            self._pull()
        self._look_for_lost(now_s)
        self._claim()

    def _look_for_lost(self, now_s: float) -> None:
        """Ask for connections that something waits for, and give up after a while."""
        for path, asked_s in list(self._asked_s.items()):
            if path not in self._dials or self._dialled(path) is not None:
                del self._asked_s[path]
            elif now_s >= asked_s + ASK_EVERY_S:
                self._ask_who(path)
        if not any(peer.path is not None for peer in self._peers.values()):
            self._look_for_seeds()
        for peer in list(self._peers.values()):
            waits = not peer.link.is_quiet() or self._state.pending.unanswered(peer.node_id) or len(peer.outbox)
            if peer.path is not None or not waits:
                peer.liveness.stuck_since_s = None
            elif peer.liveness.stuck_since_s is None:
                peer.liveness.stuck_since_s = now_s
            elif now_s - peer.liveness.stuck_since_s >= STUCK_AFTER_S:
                peer.liveness.stuck_since_s = None
                self._state.reset_link(peer)
            elif now_s >= peer.liveness.seek_at_s:
                peer.liveness.seek_at_s = now_s + SEEK_EVERY_S
                for other in self._full():
                    if other in self._peers:
                        self._state.control(self._peers[other], f.Seek(peer.node_id, self.node_id))

    def _full(self) -> list[NodeId]:
        return sorted(record.node_id for record in self.membership.live() if not record.quiet)

    def serve(self, agent_type: str) -> None:
        """Host one more type."""
        self._publish(types={**self.record.types, agent_type: HostedType("by_key", 1)})

    def _publish(self, **changed: Any) -> None:
        old = self.record
        self.directory.replace(old, self.membership.publish(replace(old, **changed)))

    def _pull(self) -> None:
        """Ask the next full member for what is new."""
        full = self._full()
        if full:
            self._pulls += 1
            peer = self._reach(full[self._pulls % len(full)])
            if peer is not None:
                self._state.control(peer, f.SyncPull(1, self.membership.versions()))

    def leave(self) -> None:
        """It has nothing in flight that could end first."""
        for phase in (Phase.LEAVING, Phase.LEFT):
            self.ended_s = self.now_s
            self._publish(phase=phase)
            self._settle()
        for peer in self._peers.values():
            self._state.control(peer, f.Bye(0, "left"))
        self._settle()
        self._left = True
        self.network.after(0.5, self.kill)

    # -- connections -------------------------------------------------------------------------------------------

    def _look_for_seeds(self) -> None:
        dialled = {dial.endpoint for dial in self._dials.values()}
        for endpoint in self._seeds:
            if endpoint not in dialled:
                self._dial(endpoint)

    def _dial(self, endpoint: str) -> int:
        path = self._state.take_path()
        self._dials[path] = Dial(self.network, self, endpoint, PathEvents(self, path))
        return path

    def _reach(self, node_id: NodeId) -> Peer | None:
        """The peer of a member, dialled if need be."""
        record = self.membership.get(node_id)
        if record is None or node_id == self.node_id:
            return None
        peer = self._state.peer(node_id)
        if peer.path is None and peer.dialled is None and record.endpoints:
            peer.dialled = self._dial(record.endpoints[0])
        return peer

    def _dialled(self, path: int) -> Peer | None:
        return next((peer for peer in self._peers.values() if peer.dialled == path), None)

    def path_up(self, path: int, now_s: float) -> None:
        peer = self._dialled(path)
        if peer is None:
            self._ask_who(path)
        else:
            peer.dialled_up = True
            self._handshaker.send_hello_anew(peer, path, now_s)

    def _ask_who(self, path: int) -> None:
        self._asked_s[path] = self.now_s
        self._reply(path, ANYONE, f.Ping(path, 0))

    def path_down(self, path: int, now_s: float) -> None:
        peer = self._dialled(path)
        if peer is not None:
            peer.dialled_up = False
            self._pull_at_s = now_s
            if peer.path is not None:
                self._handshaker.send_hello(peer, peer.path, now_s)

    path_refused = path_down

    def _found(self, path: int, node_id: NodeId) -> None:
        """A seed has reported its id."""
        if path in self._dials and self._dialled(path) is None:
            peer = self._state.peer(node_id)
            if peer.dialled is not None:
                self._hang_up(peer)
            peer.dialled, peer.dialled_up = path, True
            self._handshaker.send_hello_anew(peer, path, self.now_s)

    def _mistaken(self, path: int, source: NodeId) -> None:
        """Another process has a peer's port: ask who it is."""
        peer = self._dialled(path)
        if peer is not None and peer.node_id != source:
            peer.dialled, peer.dialled_up = None, False
            self._ask_who(path)

    def _hang_up(self, peer: Peer) -> None:
        if peer.dialled is not None:
            self._dials.pop(peer.dialled).close()
        peer.dialled, peer.dialled_up = None, False

    def _reply(self, path: PathId, to: NodeId, frame: f.ControlFrame) -> None:
        self._state.direct.append((path, encode_envelope(f.Envelope(self.node_id, to, 0, 0, 0, 0, [frame]))))

    # -- output ------------------------------------------------------------------------------------------------

    def _settle(self) -> None:
        if not self.alive:
            return
        while self._state.effects:
            effect = self._state.effects.pop(0)
            if isinstance(effect, CallEnded):
                self._ended(effect.token, effect.outcome)
        for peer in self._peers.values():
            self._speak(peer)
        sends, self._state.direct = self._state.direct, []
        for path, parts in sends:
            if not self._send_raw(path, parts) and isinstance(path, bytes) and path in self._peers:
                self._peers[path].accepted = False

    def _speak(self, peer: Peer) -> None:
        path, link = peer.path, peer.link
        if path is None:
            return
        if link.up and peer.announced.get(path, 0) < self.record.version:
            peer.note_announced(path, self.record.version)
            peer.controls.insert(0, f.SyncPush(0, True, [], pack_records([self.membership.own_encoded])))
        if peer.handling.done:
            link.send(f.EventDone(peer.handling.done.copy()))
            peer.handling.done.clear()
        if peer.controls:
            self._state.direct.append((path, encode_envelope(link.envelope(peer.controls))))
            peer.controls.clear()
        self._state.direct += [(path, parts) for parts in link.transmit(self.now_s)]

    # -- what comes --------------------------------------------------------------------------------------------

    def receive(self, path: PathId, parts: list[f.Part]) -> None:
        if self._left:
            return
        envelope = decode_envelope(parts)
        first, source = envelope.frames[0], envelope.source
        if envelope.destination == ANYONE and isinstance(first, f.Ping):
            self._reply(path, source, f.Pong(first.token))
        elif envelope.destination != self.node_id:
            if not isinstance(first, f.Bye):
                self._reply(path, source, f.Bye(WireCode.WRONG_NODE, ""))
        elif isinstance(first, f.Bye) and first.code == WireCode.WRONG_NODE:
            if isinstance(path, int):
                self._mistaken(path, source)
        elif isinstance(first, f.Pong) and not envelope.session:
            self._found(first.token, source)
        elif source in self._peers or self.membership.get(source) is not None or isinstance(first, f.Hello):
            self._take(self._state.peer(source), path, envelope)

    def _take(self, peer: Peer, path: PathId, envelope: f.Envelope) -> None:
        link, now_s = peer.link, self.now_s
        peer.accepted = peer.accepted or isinstance(path, bytes)
        greets = isinstance(envelope.frames[0], f.Hello | f.Welcome | f.Bye)
        if not link.up and not greets and self.membership.get(peer.node_id) is None:
            return
        was_up = link.up
        fresh = link.receive(envelope, now_s)
        if link.up and not was_up:
            self._opened(peer)
        elif not greets and peer.hello_timer.due_s is None and (not link.up or envelope.session > link.peer_session):
            self._handshaker.send_hello(peer, path, now_s, forget=not link.up)
        for number, data in fresh:
            self._data(peer, number, data)
        if not envelope.first:
            for control in envelope.frames:
                self._control(peer, path, envelope, control)

    def _opened(self, peer: Peer) -> None:
        """The link is up."""
        peer.hello_timer.due_s = None
        record = self.membership.get(peer.node_id)
        peer.sync.is_done = record is not None and record.quiet > 0
        if not peer.sync.is_done:
            self._state.control(peer, f.SyncPull(1, self.membership.versions()))

    def _control(self, peer: Peer, path: PathId, envelope: f.Envelope, frame: Any) -> None:
        now_s, link = self.now_s, peer.link
        if isinstance(frame, f.Hello | f.Welcome):
            self._merge(frame.payload)
            take = self._handshaker.hello if isinstance(frame, f.Hello) else self._handshaker.welcome
            if take(peer, path, envelope.session, frame, now_s):  # type: ignore[arg-type]  # each its own
                self._opened(peer)
        elif isinstance(frame, f.Ping):
            self._state.direct.append((path, encode_envelope(link.envelope([f.Pong(frame.token)]))))
        elif isinstance(frame, f.Ack | f.Pong) and envelope.ack_session == link.session:
            if isinstance(frame, f.Ack):
                link.peer_acks(frame)
            else:
                link.pong(frame, envelope.ack, self.network.now_s)
        elif isinstance(frame, f.Bye) and (not link.up or envelope.session == link.peer_session):
            peer.said_bye = True
            if frame.code:
                self._state.reset_link(peer)
                self._handshaker.send_hello_later(peer, now_s)
            else:
                self._forget(peer.node_id)
        elif isinstance(frame, f.SyncPull):
            chunks, deaths, _ = self.membership.newer_than(frame.entries)
            push = f.SyncPush(frame.token, True, deaths, pack_records(chunks[0]))
            self._state.control(peer, push)
        elif isinstance(frame, f.SyncPush):
            self._learn(peer, frame)
        elif isinstance(frame, f.Seek) and frame.node == self.node_id:
            seeker = self._reach(frame.seeker)
            if seeker is not None:
                self._state.control(seeker, f.Ping(0, 0))

    def _learn(self, peer: Peer, frame: f.SyncPush) -> None:
        for encoded in unpack_records(frame.payload):
            self._merge(encoded)
        for node_id, version in frame.dead:
            self._changed(self.membership.mark_dead(node_id, version, self.now_s))
        if frame.token and frame.last:
            peer.sync.is_done = True
            self._answered_s = self.now_s

    def _merge(self, encoded: bytes) -> None:
        self._changed(self.membership.merge(encoded, self.now_s))

    def _changed(self, change: MemberChange | None) -> None:
        if change is not None:
            gone = change.change in (MemberEvent.LEFT, MemberEvent.DIED)
            self.directory.replace(change.previous, None if gone else change.record)
            if gone:
                self._forget(change.record.node_id)

    def _forget(self, node_id: NodeId) -> None:
        peer = self._peers.get(node_id)
        if peer is not None:
            self._hang_up(peer)
            self._state.reset_link(peer)
            self._peers.pop(node_id, None)

    # -- its agents --------------------------------------------------------------------------------------------

    def _place(self, key: AgentKey) -> NodeId | None:
        """Where the agent is, or where to ask for it; it is created here if this is its home."""
        if key in self.agents:
            return self.node_id
        home = self.directory.home(key) if self.record.phase is Phase.ACTIVE else None
        if home != self.node_id:
            return home
        claimer = self._elsewhere.get(key)
        if claimer is not None and self.membership.get(claimer) is not None:
            return claimer
        self.agents[key] = None
        return home

    def _claim(self) -> None:
        """Notify the homes of agents that they are active here."""
        news: dict[NodeId, list[AgentKey]] = {}
        for key, told in self.agents.items():
            home = self.directory.home(key)
            if home is not None and home not in (self.node_id, told):
                news.setdefault(home, []).append(key)
        for home, keys in news.items():
            peer = self._reach(home)
            if peer is not None and peer.link.up:
                peer.link.send(f.Claim(0, True, keys))
                self.agents.update(dict.fromkeys(keys, home))

    def _data(self, peer: Peer, number: int, frame: f.DataFrame) -> None:
        if isinstance(frame, f.Request | f.Agent):
            peer.link.send(self._serve(frame))
        elif isinstance(frame, f.Event):
            pending_ack = peer.handling.receive(number, weight_of_event(frame), len(frame.recipients), frame.hops)
            self._spread(frame, Origin(peer.node_id, pending_ack, frame.hops))
        elif isinstance(frame, f.Reply | f.Error):
            pending = self._state.pending.end(frame.call_id, peer.node_id)
            if pending is not None:
                self._ended(pending.token, frame)
        elif isinstance(frame, f.EventDone):
            for sent in peer.outbox.done(frame.numbers):
                self._arrived(sent)
                self._done(sent.origin)
        else:
            self._settle_claims(peer, frame)

    def _serve(self, frame: f.Request | f.Agent) -> f.Reply | f.Error:
        key, call_id = frame.agent, frame.call_id
        if isinstance(frame, f.Agent) and key in self.agents:
            return f.Error(call_id, f.ErrorCode.MOVED, "", "", self.node_id)
        if isinstance(frame, f.Agent):
            self._elsewhere.pop(key, None)
        place = self._place(key)
        if isinstance(frame, f.Agent) and place != self.node_id:
            place = None
        if place is None:
            return f.Error(call_id, f.ErrorCode.UNDELIVERABLE, "", "", b"")
        if place != self.node_id:
            self._disclaim(key)
            return f.Error(call_id, f.ErrorCode.MOVED, "", "", place)
        if isinstance(frame, f.Agent):
            return f.Reply(call_id, "", "application/json", b"")
        self.ran.append((key, frame.message_id))
        return reply(call_id, f"{self.name} {bytes(frame.payload).decode()}")

    def _disclaim(self, key: AgentKey) -> None:
        """Notify the agent's home that it isn't here: the home's redirect was wrong."""
        home = self.directory.home(key)
        peer = None if home is None else self._reach(home)
        if peer is not None and peer.link.has_capacity():
            peer.link.send(f.Disclaim(key))

    def _settle_claims(self, peer: Peer, frame: f.DataFrame) -> None:
        if isinstance(frame, f.Census):
            ours = sorted(key for key in self.agents if agent_type_of(key) == frame.agent_type)
            peer.link.send(f.Claim(frame.token, True, ours))
        elif isinstance(frame, f.Claim):
            for key in frame.agents:
                if key in self.agents and self.node_id < peer.node_id:
                    peer.link.send(f.Yield(key))
                else:
                    self.agents.pop(key, None)
                    self._elsewhere[key] = peer.node_id
        elif isinstance(frame, f.Disclaim) and self._elsewhere.get(frame.agent) == peer.node_id:
            del self._elsewhere[frame.agent]
        elif isinstance(frame, f.Rival | f.Yield):
            if isinstance(frame, f.Yield) and peer.node_id < self.node_id:
                self.agents.pop(frame.agent, None)
            if frame.agent not in self.agents:
                peer.link.send(f.Disclaim(frame.agent))
            elif isinstance(frame, f.Rival) and self.node_id < frame.node:
                other = self._reach(frame.node)
                if other is not None:
                    other.link.send(f.Yield(frame.agent))

    # -- events ------------------------------------------------------------------------------------------------

    def tell(self, keys: list[AgentKey]) -> None:
        """Publish an event to these agents."""
        message_id = f"e{len(self.published)}@{self.name}"
        self.published[message_id] = keys
        event = f.Event("topic", "a", message_id, None, keys, "Text", "text", 0, None, b"")
        self.do(lambda: self._spread(event, None))

    def _spread(self, event: f.Event, origin: Origin | None) -> None:
        source = self.name if origin is None else self.network.names.get(origin.peer)
        self.network.note(f"{self.name} gets {event.message_id} for {','.join(event.recipients)} of {source}")
        for key in event.recipients:
            under_way = self._ways.get(_way(key, origin))
            place = under_way[0] if under_way else self._place(key)
            if place == self.node_id:
                if (key, event.message_id) not in {hearing[1:] for hearing in self.hearings}:
                    self.hearings.append((self.now_s, key, event.message_id))
                self._done(origin)
            elif place is None or event.hops >= MAX_EVENT_HOPS:
                self.dead.append((key, event.message_id))
                self._done(origin)
            else:
                if origin is not None and not under_way:
                    self._disclaim(key)
                self._send(place, replace(event, recipients=[key], hops=event.hops + (origin is not None)), origin)

    def _send(self, node_id: NodeId, event: f.Event, origin: Origin | None) -> None:
        peer = self._reach(node_id)
        if peer is None:  # it has just gone
            self._send_anew(event, origin)
            return
        self._ways.setdefault(_way(event.recipients[0], origin), []).append(node_id)
        weight = weight_of_event(event)
        peer.outbox.sent(peer.link.send(event, weight), Sent(event, weight, origin))

    def _arrived(self, sent: Sent) -> None:
        """An event is no longer in flight."""
        way = _way(sent.event.recipients[0], sent.origin)
        self._ways[way].pop()
        if not self._ways[way]:
            del self._ways[way]

    def _later(self, callback: Callback) -> None:
        self.network.after(TICK_S, lambda: self.do(callback))

    def _done(self, origin: Origin | None) -> None:
        """An event has ended for one recipient."""
        if origin is not None:
            origin.pending_ack.finish()

    def _link_lost(
        self, node_id: NodeId, _adoptions: list[tuple[Adoption, CallFailure]], unfinished: list[Sent]
    ) -> None:
        self.agents.update({key: None for key, told in self.agents.items() if told == node_id})
        for sent in unfinished:
            self._arrived(sent)
            self._send_anew(replace(sent.event, losses=sent.event.losses + 1), sent.origin)

    def _send_anew(self, event: f.Event, origin: Origin | None) -> None:
        self.sent_anew[event.message_id] = self.now_s
        self._later(partial(self._spread, event, origin))

    # -- calls -------------------------------------------------------------------------------------------------

    def ask(self, key: AgentKey) -> QuietCall:
        """Call an agent wherever it is."""
        call = QuietCall(key, f"{self.name}:{len(self.asked)}", self.now_s)
        self.asked.append(call)
        self.do(lambda: self._call(call, self.directory.home(key)))
        return call

    def _call(self, call: QuietCall, at: NodeId | None) -> None:
        peer = self._reach(at) if at is not None else None
        if peer is None:
            self._ended(call, CallFailure.UNDELIVERABLE)
            return
        call_id = self._state.pending.next_id()
        frame = f.Request(call_id, call.key, call.message_id, None, "Text", "text", None, 0, None, b"call")
        self._state.pending.begin(call_id, peer.node_id, call, None)
        peer.link.send(frame, weight_bytes(frame))

    def _ended(self, call: QuietCall, outcome: f.Reply | f.Error | CallFailure) -> None:
        moved = isinstance(outcome, f.Error) and outcome.code == f.ErrorCode.MOVED
        nowhere = isinstance(outcome, f.Error) and outcome.code == f.ErrorCode.UNDELIVERABLE
        call.moves += moved
        if moved and call.moves % 4:
            self._call(call, bytes(outcome.payload))  # type: ignore[union-attr]  # an Error
        elif (moved or nowhere or outcome is CallFailure.UNDELIVERABLE) and self.now_s - call.begun_s < STUCK_AFTER_S:
            self._later(lambda: self._call(call, self.directory.home(call.key)))
        else:
            call.outcome = outcome


def _way(key: AgentKey, origin: Origin | None) -> tuple[AgentKey, NodeId, int]:
    """What events have in common that must stay in order."""
    return (key, b"", 0) if origin is None else (key, origin.peer, origin.hops)
