"""The messages that end a turn or its open requests early: a dismissal, a stop, a reset and a deadline.

Each finds what there is to end. ``keeper.py`` then decides what the model remembers of it.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from autogen_core import MessageContext, rpc

from zmqagents.conversations import admission
from zmqagents.conversations.adapter import Adapter
from zmqagents.conversations.admission import TurnRequest
from zmqagents.conversations.history.phases import Idle
from zmqagents.conversations.history.transcript import is_to_be_kept
from zmqagents.conversations.hosting import answering
from zmqagents.conversations.hosting.base import is_job
from zmqagents.conversations.hosting.deadlines import is_reminder, may_decline
from zmqagents.conversations.hosting.keeper import TurnKeeper
from zmqagents.conversations.messages import (
    ConversationDismissal,
    ConversationQuery,
    ConversationReset,
    ConversationStop,
)
from zmqagents.conversations.order import UNFINISHED
from zmqagents.errors import JobNotFoundError, UnsupportedError


class EarlyEndings(TurnKeeper):
    """The base of ``ConversationAgent`` that handles dismissals, stops, resets and deadlines."""

    @rpc
    async def on_dismissal(self, message: ConversationDismissal, ctx: MessageContext) -> bool:
        """Drop the open requests, but not the tools that an answer has finished. Returns False if none is open."""
        if not self._waits_after(message.turn_id):
            return False
        await self._dismiss(ctx)
        return True

    @rpc
    async def on_stop(self, message: ConversationStop, ctx: MessageContext) -> bool:
        """Keep what a cancelled or waiting turn has finished. Returns False if there is no such turn."""
        if not self._source.first.can_keep:
            raise admission.cannot_keep(self._name)
        if is_job(ctx):
            with suppress(JobNotFoundError):  # the caller cancels it too, unless it has died meanwhile
                await self._cluster.job(self.id, message.turn_id).cancel()
            await self._order.wait_as_job(self._cluster, self.id, ctx.message_id)
        # The turn has ended with requests, perhaps just before the stop arrived.
        if self._waits_after(message.turn_id):
            await (self._give_up_requests(ctx) if message.needs_tools else self._keep_waiting_turn(ctx))
            return True
        known = self._transcript.find(message.turn_id, self._pack(self._state))
        # The turn has finished first, an earlier stop has kept it, or none was named.
        if known is not None or not message.turn_id:
            return known is not None and known.get("stopped", False)
        return await self._keep_ended_turn(message.turn_id, ctx, needs_tools=message.needs_tools)

    @rpc
    async def on_conversation_reset(self, message: ConversationReset, ctx: MessageContext) -> bool:  # noqa: ARG002
        """Replace the agent and its state, and retain the history.

        It overtakes a turn that waits for a retry, since that may be unable to succeed before the reset.
        """
        self._check_not_in_turn()
        if self._options.persisted_fields and type(self._source.first).state_after_reset is Adapter.state_after_reset:
            raise UnsupportedError(f"{self._name!r} would lose its persisted fields: override state_after_reset")
        # Finished tools first reach the history and the persisted fields, so that no later message has them to keep.
        if not isinstance(self._transcript.phase, Idle):
            await self._dismiss(ctx, keep=True)
        elif (failure := await self._standing_failure()) is not None and is_to_be_kept(failure):
            await self._keep_failed_message(failure, TurnRequest({}), ctx)
        adapter: Adapter[Any] = await self._current_adapter()
        self._replace_snapshot(adapter.state_after_reset(self._state), self._transcript.after_reset())
        await self.close()  # an agent from a factory may remember more than its state has
        return True

    @rpc(match=is_reminder)  # AutoGen tries the handlers in alphabetical order, so this precedes on_query
    async def on_deadline(self, message: ConversationQuery, ctx: MessageContext) -> None:
        """Take the next step toward closing the expired requests; see ``deadlines.py``."""
        if all(request["id"] != message.deadline_of for request in self._transcript.asked):
            self._deadlines.delete(message.deadline_of)  # an earlier release has closed them, or a state was loaded
            return
        await self._approvers.close_expired(self._transcript)
        # An unfinished turn may bring an answer that was given in time. The reminder repeats.
        if [job async for job in self._cluster.jobs(self.id, state=UNFINISHED)]:
            return
        # Declining would contradict the tools that an answer has finished before its turn failed.
        failed, has_lost_steps = await self._tools_under_answers(answering.FAILED)
        if may_decline(self._transcript, self._source.first) and not (failed or has_lost_steps):
            self._transcript = self._deadlines.decline(self._transcript)
        else:  # this keeps a failed answer as a turn of its own, which shows who has decided
            await self._dismiss(ctx, keep=True)

    def _waits_after(self, turn_id: str) -> bool:
        """Return whether requests are open, and this turn has made them. The empty id stands for any turn."""
        return not isinstance(self._transcript.phase, Idle) and turn_id in ("", self._transcript.turns[-1]["id"])
