"""Serves INSPECT: what an agent is doing in this process, and what this process's store holds of it."""

from __future__ import annotations

from time import monotonic

from zmqagents._text import printable
from zmqagents.protocol.wire.frames import Operation
from zmqagents.protocol.wire.ids import AgentKey, agent_type_of
from zmqagents.runtime.activations.catalog import Catalog
from zmqagents.runtime.inspection import stored
from zmqagents.runtime.inspection.reports import HandlerReport, Inspection, InspectRequest, LiveReport, QueuedReport
from zmqagents.runtime.inspection.stacks import await_stack
from zmqagents.runtime.limits.turns import Turns
from zmqagents.runtime.operations import OperationSpec
from zmqagents.runtime.telemetry.runs import RunRecorder
from zmqagents.state.group_commit import GroupCommit

INSPECT = OperationSpec[InspectRequest, Inspection](Operation.INSPECT, InspectRequest, Inspection, background=True)

MAX_HANDLERS = 10
MAX_QUEUED = 10


class Inspector:
    """Reports on the agents of one running runtime. It costs nothing until it is asked."""

    def __init__(self, catalog: Catalog, runs: RunRecorder, turns: Turns, store: GroupCommit | None) -> None:
        self._catalog = catalog
        self._runs = runs
        self._turns = turns
        self._store = store

    async def serve(self, request: InspectRequest) -> Inspection:
        """The handler of ``INSPECT``. Raises StoreError."""
        if not request.stored:
            return Inspection(live=self._live(request.agent))
        return Inspection() if self._store is None else await stored.read(self._store, request)

    def _live(self, agent: AgentKey) -> LiveReport:
        now_s, running = monotonic(), self._runs.running(agent)
        activation = self._catalog.activation_task(agent)
        pool = self._turns.pools.get(agent_type_of(agent))
        queue = [turn for turn in (pool.queued if pool else ()) if turn.key == agent]
        handlers = []
        for handler, (_, message_class, context, started_s) in running[:MAX_HANDLERS]:
            task = activation or handler.task
            handlers.append(
                HandlerReport(
                    message_class.__name__,
                    "call" if context.is_rpc else "event",
                    round(now_s - started_s, 3),
                    context.message_id,
                    None if context.sender is None else printable(str(context.sender)),
                    [] if task is None else await_stack(task),
                )
            )
        return LiveReport(
            is_active=activation is None and agent in self._catalog.instances,
            is_activating=activation is not None,
            running=len(running),
            handlers=handlers,
            queued=len(queue),
            queue=[
                QueuedReport(one.message_class.__name__, round(now_s - one.queued_s, 3)) for one in queue[:MAX_QUEUED]
            ],
        )
