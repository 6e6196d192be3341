"""The run of a turn whose stored format has no progress log. See ``upgrades/node_steps.py``."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.serde.base import SerializerProtocol

from zmqagents.langgraph.run import GraphRun
from zmqagents.langgraph.saver import TurnSaver
from zmqagents.langgraph.tasks import Graph
from zmqagents.langgraph.upgrades import node_steps


class UnloggedRun(GraphRun):
    """An attempt at a turn whose nodes are steps. It has no hooks, so it neither reads nor makes memos."""

    durability = "exit"

    def _new_saver(self, serde: SerializerProtocol | None) -> TurnSaver:
        return TurnSaver(serde=serde)

    def _add_files(self) -> None:
        """Add none, since the steps store their values whole."""

    @asynccontextmanager
    async def recording(self, graph: Graph, context: Any) -> AsyncIterator[RunnableConfig]:
        """Run the nodes of ``graph`` as steps in the block. Yields the config that the caller must pass to it."""
        with self._configured(graph, context, node_steps.put, None) as (configurable, handlers):
            async with node_steps.recording(graph, self.turn, self.saver):
                yield {"configurable": configurable, "callbacks": handlers}

    def state(self, *, is_waiting: bool) -> dict[str, Any]:
        """Return the conversation's state after this run, which has outdated the memos of an earlier one."""
        return {name: value for name, value in super().state(is_waiting=is_waiting).items() if name != "memos"}
