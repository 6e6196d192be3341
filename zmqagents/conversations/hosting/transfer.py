"""Imports and exports a framework's own messages.

An import stores only what turns would have. The ids of its turns have a digest of the texts, by which a repeat is
recognized. No error quotes a message, since callers log errors.

*Rejected:* remembering an import after its conversation is deleted. Erasing a user must leave nothing behind.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from typing import Any

from pydantic import ValidationError

from zmqagents.conversations.adapter import Adapter
from zmqagents.conversations.admission import TurnRequest
from zmqagents.conversations.formats import FORMATS, ConversationExport, ConversationImport, ShownPart, format_of
from zmqagents.conversations.history.message_log import MessageLog
from zmqagents.conversations.history.phases import Move
from zmqagents.conversations.history.stored_turns import StoredTurn
from zmqagents.conversations.hosting.snapshot import ConversationSnapshot
from zmqagents.conversations.hosting.taker import stored_turn
from zmqagents.conversations.messages import TextEdit, ToolCall, ToolResult, TurnInput, dump
from zmqagents.conversations.order import UNFINISHED
from zmqagents.conversations.tool_errors import ToolErrors
from zmqagents.conversations.turn import digest_of
from zmqagents.errors import JobConflictError, StateError, UnsupportedError
from zmqagents.runtime.api.client import ZmqAgentRuntime


class MessageTransfer:
    """Moves messages into and out of one conversation. Raises UnsupportedError if its framework has no format."""

    def __init__(self, adapter: Adapter[Any], snapshot: ConversationSnapshot) -> None:
        modules = {cls.__module__ for cls in type(adapter).__mro__}
        self._framework = next((name for name in FORMATS if f"zmqagents.{name}.adapter" in modules), "")
        if not self._framework:
            raise UnsupportedError(
                "only Pydantic AI, LangGraph and OpenAI's SDK import and export messages: use the runtime's"
                f" agent_load_state() and agent_save_state() for {snapshot.id}"
            )
        self._format = format_of(self._framework)
        self._adapter = adapter
        self._snapshot = snapshot

    async def export(self) -> ConversationExport:
        """Return the messages that the agent remembers."""
        state = self._snapshot.state
        return ConversationExport(self._framework, await self._format.exported(self._adapter, state) if state else [])

    async def begin_with(self, given: ConversationImport, cluster: ZmqAgentRuntime) -> bool:
        """Replace the state and the history of an unused conversation. Returns False for a repeat."""
        if given.values and self._framework != "langgraph":
            raise ValueError(f"only a graph takes keys beside its messages: leave out {sorted(given.values)}")
        messages = self._load(given.messages)
        turns = _turns_of(self._format.parts_of(messages), given.time)
        if await self._snapshot.pages().number_of(turns[-1]["id"]) is not None:
            return False
        old = self._snapshot.transcript
        # A state from `agent_load_state` has no history, which importing its own messages adds.
        known = self._load((await self.export()).messages)
        has_other_state = known and (known != messages or given.values)
        is_used = bool(old.revision or (old.failure and old.failure.get("tools")) or has_other_state)
        with suppress(StateError):  # without a store there are no jobs
            is_used = is_used or bool([job async for job in cluster.jobs(self._snapshot.id, state=UNFINISHED)])
        if is_used:
            raise JobConflictError(
                f"{self._snapshot.id} has other turns: import under another id, or delete() it first"
            )
        state = self._snapshot.state if known else await self._format.state_of(self._adapter, messages, given.values)
        self._snapshot.advance(state, replace(old, turns=turns).moved(Move.RESPOND))
        return True

    def _load(self, data: list[Any]) -> list[Any]:
        """Return the framework's messages. Raises ValueError, which names the position of an invalid one."""
        messages: list[Any] = []
        try:
            for item in data:
                messages.append(self._format.load(item))  # noqa: PERF401 - its length is the position of an error
        except (ValueError, TypeError, KeyError, AttributeError, NotImplementedError) as error:
            cause = "its role, type or content is missing or unknown"
            if isinstance(error, ValidationError):
                first = error.errors()[0]
                cause = f"{'.'.join(map(str, first['loc']))}: {first['msg']}"
            raise ValueError(
                f"messages[{len(messages)}] is not a valid message for {self._framework}: {cause}"
            ) from None
        return messages


def _turns_of(parts: Iterable[ShownPart], time: str) -> list[StoredTurn]:
    """Return a turn for each message of the user. Raises ValueError."""
    # What precedes the first one, such as a greeting, is stored like an answering turn: pages show no message for that.
    exchanges: list[tuple[TurnInput, list[ShownPart]]] = [(TurnInput(answers={}), [])]
    for part in parts:
        if isinstance(part, TurnInput):
            exchanges.append((part, []))
        else:
            exchanges[-1][1].append(part)
    sides = [(dump(given), _response_of(said)) for given, said in exchanges if said or given.answers is None]
    if not sides:
        raise ValueError("there are no user or assistant messages to import")
    # Only the texts count, since each run of a script may create the messages with new ids and times.
    digest = digest_of([(given.get("text", ""), response["text"]) for given, response in sides])[:12]
    turns = (
        stored_turn(TurnRequest(given), f"imported-{digest}-{number}", given, response, {})
        for number, (given, response) in enumerate(sides)
    )
    return [{**turn, "finished": time or turn["finished"]} for turn in turns]


def _response_of(parts: list[ShownPart]) -> dict[str, Any]:
    """Return a turn's stored response. Raises ValueError for an unpaired call or result, which providers refuse."""
    errors = ToolErrors()
    log = MessageLog(errors)
    waiting: list[ToolCall] = []
    text = ""
    for part in parts:
        if isinstance(part, TextEdit):
            text = part.text or text
            log.add(part)
        elif isinstance(part, ToolCall):
            waiting.append(part)
        elif isinstance(part, ToolResult):
            call = next((one for one in waiting if one.id == part.id), None)
            if call is None:
                raise ValueError(f"a tool result has no call ({part.id!r}): if you trim a chat, begin with the user")
            waiting.remove(call)
            errors.add(part.result if part.is_error else None)
            if call.name:
                log.add(call)
                log.add(replace(part, name=call.name))
    if waiting:
        calls = ", ".join(f"{call.name} {call.id!r}".strip() for call in waiting)
        raise ValueError(f"a tool call has no result ({calls}): finish that run, or leave the call out")
    return log.added_to({"text": text})
