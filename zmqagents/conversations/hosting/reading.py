"""Answers the reads of a conversation from its last snapshot, without waiting for a running turn."""

from __future__ import annotations

from autogen_core import MessageContext, rpc

from zmqagents.conversations import admission
from zmqagents.conversations.hosting.taker import TurnTaker
from zmqagents.conversations.messages import ConversationQuery, ConversationView
from zmqagents.conversations.order import TurnOrder
from zmqagents.errors import ReplaceRefusedError
from zmqagents.runtime.api.agents import interleave


class ConversationReader(TurnTaker):
    """The base of ``ConversationAgent`` that answers queries."""

    @interleave
    @rpc
    async def on_query(self, message: ConversationQuery, ctx: MessageContext) -> ConversationView:  # noqa: ARG002
        """Report the conversation as of its last successful turn."""
        transcript = self._transcript
        state = self._pack(self._state)
        adapter = self._source.first
        end = transcript.index_of(message.before) if message.before else len(transcript.turns)
        if message.turn_id:
            turns = list(filter(None, [transcript.find(message.turn_id, state)]))
        else:
            surplus = max(len(transcript.turns) - self._max_history, 0)  # old turns are dropped in batches
            count = max((end or 0) - surplus, 0)
            turns = transcript.latest(count if message.last is None else min(message.last, count), state, end=end)
        turns = [{**turn, "response": self.hosting.with_output_keys(turn["response"])} for turn in turns]
        editable = admission.editable_requests(transcript, can_edit_arguments=adapter.can_edit_arguments)
        view = ConversationView(turns, transcript.requests, adapter.can_keep, editable, has_before=end is not None)
        view.media_types = list(self._options.media_types or adapter.media_types)
        if message.data_schema:
            view.data_schema = adapter.data_schema(self._options.input_keys)
        if message.client_state is not None and self._options.shared_state:
            shared = self._shared(self._state, transcript)
            view.shared_state = {**shared.values(), **shared.changes(message.client_state)}
        requester = transcript.phase.requester
        view.requester = None if requester is None else requester.id
        if message.replaces:  # the caller checks an edit before it submits the turn
            try:
                await self._check_replaceable(message, message.turn_id)
            except ReplaceRefusedError as error:
                view.refusal, view.needs_force = str(error), error.needs_force
        if self._options.max_replaceable > 1:
            view.replaceable = transcript.replaceable
        view.keeps_failed = self._options.keep_failed is not False
        if message.failure and (failure := await self._standing_failure()) is not None and failure.get("tools"):
            view.failure = failure
        if message.stopping and adapter.can_keep:  # else the caller gives up, and may cancel the turn instead
            self._stopping_id = message.stopping
            self._order = TurnOrder()  # the next turn has to look for the job that keeps this one
        return view
