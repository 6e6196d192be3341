"""Notes the steps that a turn's tools, nodes and hooks take, and the messages that they send without a response.

An answer runs the asking code again, in another job or in none. So it needs these in the turn's notes. A retry doesn't:
a job's journal has them as it has those of any handler.

*Rejected:* a step of the journal around each of them. It would count as a finished tool, so that a node's step would
keep its turn from being edited. It would also keep a node's long backoff from suspending the job.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from autogen_core import AgentId

from zmqagents._inheritance import Send
from zmqagents.conversations.context import TurnContext, current_context
from zmqagents.conversations.messages import ConversationQuery
from zmqagents.runtime.api.replay import StepPolicy, enclosure, take_step

_TEAM_MESSAGES = "autogen_agentchat.teams."  # a team on our runtime is part of whatever runs it


def is_of_host(message: object) -> bool:
    """Return whether each replay must send this message again, and may."""
    return isinstance(message, ConversationQuery) or type(message).__module__.startswith(_TEAM_MESSAGES)


class TurnEnclosure:
    """The runtime's ``Enclosure`` while a hosted agent runs. It also serves the turn's local callees."""

    async def step(self, policy: StepPolicy, name: str, call: Callable[[], Any]) -> Any:
        """Take a step that the application has asked for."""
        turn = _answerable_turn()
        if turn is None:
            return await take_step(policy, name, call)
        return await turn.take_own_step(policy, name, call)

    async def call(self, message: Any, recipient: AgentId, send: Send) -> Any:  # noqa: ARG002
        """Send a call. The tool or node makes it again after an answer; see ``hosting/callees.py``."""
        return await send()

    async def send_once[T](self, name: str, message: object, send: Callable[[], Awaitable[T]]) -> T:
        """Send a message, unless the paused turn has."""
        turn = _answerable_turn()
        if turn is None or is_of_host(message):
            return await send()
        return await turn.recording.send_once(name, message, send)

    def note_work(self) -> None:
        """Do nothing. Only a function's waits act on its models' answers."""


def _answerable_turn() -> TurnContext | None:
    turn = current_context()
    if turn is None or not (turn.can_ask or turn.is_callee) or not turn.notes.format.notes_own_work:
        return None
    return turn


async def run_enclosed[T](turn: TurnContext, work: Callable[[], Awaitable[T]]) -> T:
    """Run the hosted agent. The host's ``options`` stay outside, since each turn calls them for itself."""
    with turn.token.sharing(enclosure, TurnEnclosure()):
        return await work()
