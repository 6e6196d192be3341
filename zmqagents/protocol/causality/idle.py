"""Idle detection: whether everything that a node has caused is handled (SPEC.md section 8.9).

A message names its *origins*, the nodes that sent it or one of its ancestors. A node is busy for an origin while it
handles or sends such a message, and while an event that it sent is unfinished. So a message in transit keeps its sender
busy, and the work is over if all nodes are idle at one moment.

The waiter finds such a moment with two waves of queries. Each node numbers its idle periods; if all report the same
period twice, all were idle between the waves. Each also reports its *trail*, the nodes to which it sent the origin's
messages, so that only nodes that took part are asked. If one of them is lost, so is its trail, and all hosts are asked.

Rejected: acknowledging each message when its descendants are done (Dijkstra-Scholten). It costs frames when nobody
waits, grows without bound in an endless exchange, and loses a subtree with each process that leaves.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import count, islice

from msgspec import Struct, field

from zmqagents.protocol.causality.ancestry import origin_of, split_origins
from zmqagents.protocol.state import NodeState
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.bounds import MAX_NODES
from zmqagents.protocol.wire.ids import AgentKey, NodeId
from zmqagents.protocol.wire.records import CAUSALITY

POLL_S = 0.025  # between queries to a busy node; bounds the latency after the last handler
RETRY_S = 1.0  # a query or its report is lost if the link is reset
MAX_TRAILS = 16_384  # twice the members of a cluster; beyond it, those of former members are dropped
MAX_NAMED = 3  # busy agents in a report, for the waiter's log
MAX_NAME_CHARS = 200


class _Trail(Struct):
    """The nodes to which this node has sent one origin's messages."""

    nodes: dict[NodeId, None] = field(default_factory=dict)
    complete: bool = True


class Activity:
    """Tracks for which origins this node is busy, and reports it to those that ask.

    The shell calls ``begin`` and ``end`` around each handler, and around each send that may outlive its handler.
    """

    def __init__(
        self,
        state: NodeState,
        send: Callable[[NodeId, f.DataFrame], bool],
        unfinished: Callable[[], Iterable[f.Event]],
    ) -> None:
        self._state = state
        self._send = send
        self._unfinished = unfinished
        self._running: dict[object, tuple[AgentKey, bytes]] = {}
        self._periods: dict[bytes, int] = {}
        """The current idle period of each origin that has asked during it."""
        self._numbers = count(1)
        self._trails: dict[bytes, _Trail] = {}
        self._last_sent: dict[NodeId, bytes] = {}
        self.reports: dict[NodeId, f.IdleReport] = {}
        """The latest report of each node that we have queried."""
        self.end = self._running.pop
        """A function that ends the work that was passed to ``begin``."""

    def begin(self, work: object, key: AgentKey, cause: f.CausalPast) -> None:
        """Record that work for the agent starts here; ``work`` is any object that identifies it."""
        self._running[work] = key, cause.origins
        if self._periods:
            self._end_periods(cause.origins)

    def sent(self, node_id: NodeId, cause: f.CausalPast | None) -> None:
        """Record that a call or an event is sent to that node."""
        if cause is None:
            return
        origins = cause.origins
        if self._periods:
            self._end_periods(origins)
        if self._last_sent.get(node_id) == origins:
            return
        if len(self._trails) >= MAX_TRAILS:
            members = {origin_of(record.node_id) for record in self._state.membership.live()}
            self._trails = {origin: trail for origin, trail in self._trails.items() if origin in members}
            self._last_sent.clear()
        self._last_sent[node_id] = origins
        for origin in split_origins(origins):
            if origin not in self._trails:
                self._trails[origin] = _Trail()
            self._trails[origin].nodes[node_id] = None

    def _end_periods(self, origins: bytes) -> None:
        for origin in split_origins(origins):
            self._periods.pop(origin, None)

    def member_gone(self, node_id: NodeId) -> None:
        """Forget a member that has left or died, and mark the trails through it as incomplete."""
        self.reports.pop(node_id, None)
        self._last_sent.pop(node_id, None)
        self._periods.pop(origin_of(node_id), None)
        for origin, trail in self._trails.items():
            if node_id in trail.nodes:
                del trail.nodes[node_id]
                trail.complete = False
                self._periods.pop(origin, None)

    def query(self, node_id: NodeId) -> int:
        """Ask a node whether it is busy for us. Returns the token that its report will have."""
        token = next(self._numbers)
        if node_id == self._state.node_id:
            self.reports[node_id] = self._report(node_id, token)
        else:
            self._send(node_id, f.IdleQuery(token))
        return token

    def receive(self, peer: NodeId, frame: f.IdleQuery | f.IdleReport) -> None:
        """Respond to a query, or store a report. A query that is skipped is retried."""
        if peer not in self._state.membership:
            return
        if isinstance(frame, f.IdleReport):
            self.reports[peer] = frame
        elif self._state.peers[peer].link.has_capacity():
            self._send(peer, self._report(peer, frame.token))

    def _report(self, asker: NodeId, token: int) -> f.IdleReport:
        origin = origin_of(asker)
        keys = dict.fromkeys(islice(self._busy_agents(origin), MAX_NAMED))
        busy = [key[:MAX_NAME_CHARS].encode(errors="replace").decode() for key in keys]  # local agents have any key
        if busy:
            self._periods.pop(origin, None)
        period = 0 if busy else self._periods.setdefault(origin, next(self._numbers))
        trail = self._trails.get(origin) or _Trail()
        complete = trail.complete and len(trail.nodes) <= MAX_NODES
        return f.IdleReport(token, period, busy, list(trail.nodes)[:MAX_NODES], complete)

    def _busy_agents(self, origin: bytes) -> Iterator[AgentKey]:
        for key, origins in self._running.values():
            if origin in origins:
                yield key
        for event in self._unfinished():
            if event.cause is not None and origin in event.cause.origins:
                yield event.recipients[0]


class IdleWait:
    """One wait for everything that this node has caused. Call ``step`` after each input, and at ``due_s``."""

    def __init__(self, state: NodeState, activity: Activity) -> None:
        self._state = state
        self._activity = activity
        self._asked: dict[NodeId, int] = {}
        """The tokens of the queries that have no report yet."""
        self._reports: dict[NodeId, f.IdleReport] = {}
        self._previous: dict[NodeId, int] | None = None
        """The idle periods in the last wave in which all were idle."""
        self._queried_s = self.due_s = float("-inf")

    @property
    def awaited(self) -> dict[NodeId, list[AgentKey]]:
        """The nodes that are busy, with some of the agents, and those that have not responded."""
        busy = {node_id: report.agents for node_id, report in self._reports.items() if not report.period}
        return {node_id: [] for node_id in self._asked} | busy

    def step(self, now_s: float) -> bool:
        """Send the queries that are due. Returns whether the work is over."""
        while self._collect(now_s):
            nodes = self._participants()
            known = [node_id for node_id in nodes if node_id in self._state.membership]
            self._reports = {node_id: self._reports[node_id] for node_id in known if node_id in self._reports}
            periods = {node_id: report.period for node_id, report in self._reports.items()}
            busy = [node_id for node_id, period in periods.items() if not period]
            if len(periods) < len(known):
                self._query([node_id for node_id in known if node_id not in periods], now_s)
            elif busy or len(known) < len(nodes):  # gossip has yet to bring the record of a new member
                self.due_s = self._queried_s + POLL_S
                if now_s < self.due_s:
                    return False
                self._query(busy or known, now_s)
            elif periods == self._previous:
                return True
            else:
                self._previous = periods
                self._query(known, now_s)
        return False

    def _query(self, nodes: list[NodeId], now_s: float) -> None:
        self._queried_s, self.due_s = now_s, now_s + RETRY_S
        for node_id in nodes:
            self._asked.setdefault(node_id, self._activity.query(node_id))

    def _collect(self, now_s: float) -> bool:
        """Take the reports that have arrived. Returns whether none is outstanding."""
        for node_id, token in list(self._asked.items()):
            report = self._activity.reports.get(node_id)
            if report is not None and report.token >= token:
                self._reports[node_id] = report
                del self._asked[node_id]
            elif self._state.is_lost(node_id):
                del self._asked[node_id]
        if self._asked and now_s >= self.due_s:
            self._query(list(self._asked), now_s)
        return not self._asked

    def _participants(self) -> list[NodeId]:
        """Return the nodes that may have work of ours, and can report it."""
        state, reports = self._state, self._reports.values()
        nodes = [state.node_id, *self._reports, *(node_id for report in reports for node_id in report.trail)]
        if not all(report.complete for report in reports) or any(map(state.is_lost, nodes)):
            nodes += [record.node_id for record in state.membership.live() if record.types or record.pinned]
        return [node_id for node_id in dict.fromkeys(nodes) if not self._is_leaf(node_id)]

    def _is_leaf(self, node_id: NodeId) -> bool:
        record = self._state.membership.get(node_id)
        return self._state.is_lost(node_id) or (record is not None and CAUSALITY not in record.features)
