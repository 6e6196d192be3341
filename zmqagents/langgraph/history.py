"""Decides which texts of a turn enter the conversation's history.

Streamed text is provisional: a model can't know whether its words are the answer, a router's JSON, or a draft that a
guardrail will block. The graph says so by writing to ``messages``. Hence the rule:

    A turn's texts are the agent messages that the root graph's ``messages`` has gained, by id, in their last version.

- A removed message is withdrawn, unless a later one stays (trimming), or the step leaves no earlier message and adds no
  agent message (clearing).
- A turn that pauses or is stopped also has what the subgraphs of its unfinished nodes have gained, and what those nodes
  have streamed themselves. The turn that answers doesn't repeat the messages.
- A stopped turn's messages that have not streamed are internal, so HTTP clients don't get them. Otherwise a user could
  press Stop to read the answer of a ``nostream`` model before its guardrail has checked it.
- If ``response_of`` changes the text, or the graph has no ``messages``, the response's text is the only one. If there
  is none, the streamed text stays.

Tool calls stay as they ran, since ``messages`` lacks a subagent's calls, and has the results of ``nostream`` tools.
Nothing is stored for the rule: a retry passes through the logged checkpoints again.

*Rejected:* comparing what a node has streamed with what it writes. That retained the text of nodes that write no
message, and lost the messages of nodes that also call a hidden model. Equal text now only finds a message's speaker and
position.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import filterfalse
from typing import Any

from langchain_core.messages import BaseMessage
from langgraph.constants import START

from zmqagents.conversations import TextDelta, TurnContext, TurnResponse
from zmqagents.conversations.history.message_log import StoredMessage, is_same_text
from zmqagents.conversations.messages import TextEdit
from zmqagents.langgraph.logging_saver import SubgraphRun
from zmqagents.langgraph.messages import (
    as_message,
    by_id,
    citations_in,
    id_of,
    messages_at,
    messages_in,
    reasoning_of,
    speech_of,
)
from zmqagents.langgraph.saver import TurnSaver
from zmqagents.langgraph.tasks import Graph


def has_messages(graph: Graph) -> bool:
    """Return whether the graph's state has the key ``messages``, even if its output schema omits it."""
    return "messages" in graph.stream_channels_list


class GainedMessages:
    """The messages that the root graph has gained in one turn."""

    def __init__(self, saver: TurnSaver) -> None:
        self._saver = saver
        self._earlier: set[object] | None = None
        """The identities of the messages in the first step, which include the turn's input."""
        self._present: list[object] = []
        self._gained: dict[object, Any] = {}
        self.ending: list[Any] = []
        """The graph's last message, if it has any. An earlier turn may have added it."""
        self.resumed: Sequence[SubgraphRun] = ()
        """The subgraphs as the turn that has asked left them. The history already has their messages."""

    def note_step(self, values: Any, due: Collection[str] = ()) -> None:
        """Follow the root graph's values between two steps. ``due`` names the nodes of the next one."""
        if START in due:  # the input has yet to be applied
            return
        messages = messages_in(values)
        now = by_id(messages) or _by_identity(messages)
        if self._earlier is None:
            self._earlier = set(now)
        last_remaining = next(
            (index for index in reversed(range(len(self._present))) if self._present[index] in now), -1
        )
        is_cleared = last_remaining < 0 and not any(map(speech_of, now.values()))
        for key in () if is_cleared else self._present[last_remaining + 1 :]:
            self._gained.pop(key, None)
        self._gained |= {key: now[key] for key in filterfalse(self._earlier.__contains__, now)}
        self._present = list(now)
        self.ending = messages[-1:]

    def note_unfinished(self, subgraphs: Sequence[SubgraphRun]) -> None:
        """Add the messages that these subgraphs have gained since they got their input."""
        for subgraph in subgraphs:
            given, now = (_by_identity(messages_at(self._saver, records)) for records in subgraph)
            known = given.keys() | (self._earlier or ())
            self._gained |= {key: message for key, message in now.items() if key not in known}

    @property
    def ends_with_speech(self) -> bool:
        """Whether the graph's last message, which gives the response its text, is an agent message of this turn."""
        return any(speech_of(self._gained.get(key)) for key in self._present[-1:])

    def unrecorded(self) -> list[BaseMessage]:
        """Return the gained messages that the history doesn't have yet."""
        recorded = {key for subgraph in self.resumed for key in _by_identity(messages_at(self._saver, subgraph.now))}
        return [as_message(given) for key, given in self._gained.items() if key not in recorded]

    def stored(self, *, shows_reasoning: bool) -> Iterator[StoredMessage]:
        """Yield the texts and the reasoning, and the ids of the tool calls between them."""
        for message in self.unrecorded():
            if shows_reasoning and (reasoning := reasoning_of(message)):
                yield {"kind": "reasoning", "source": "", "text": reasoning}
            if (text := speech_of(message)).strip():
                yield {"kind": "text", "source": message.name or "", "text": text}
            yield from ({"kind": "tool", "id": call["id"]} for call in getattr(message, "tool_calls", ()))


def record_texts(
    turn: TurnContext,
    gained: GainedMessages | None,
    unfinished: Iterable[StoredMessage],
    response: TurnResponse | None,
    *,
    keep_streamed: bool,
) -> None:
    """Replace a turn's provisional texts with its final ones, and note what those cite.

    Args:
        turn: Its ``messages`` and ``cited`` are changed.
        gained: None if the graph has no ``messages``, or ``response_of`` has changed the text.
        unfinished: What the unfinished tasks have streamed themselves.
        response: None if the turn is stopped, or paused by ``ask``.
        keep_streamed: The host's option.
    """
    text = "" if response is None else response.text
    has_ended = response is not None and not response.requests
    streamed = [message for message in turn.messages.within() if not message.get("internal")]
    if gained is None:
        final = [message for message in streamed if message["kind"] == "reasoning"]
    else:
        final = [*gained.stored(shows_reasoning=turn.shows_reasoning), *unfinished]
        repeated = gained.ending if text and has_ended and not gained.ends_with_speech else []
        accepted = filter(speech_of, [*gained.unrecorded(), *map(as_message, repeated)])
        turn.cited = [citation for message in accepted for citation in citations_in(message)]
    # A graph may also respond with the result of a ``return_direct`` tool, or with a draft that was just approved.
    if text and (gained is None or (has_ended and not gained.ends_with_speech)):
        final.append({"kind": "text", "source": "", "text": text})
    keeps_streamed = keep_streamed or (gained is None and not text)
    is_stopped = response is None and not turn.requests
    turn.messages.reconcile(final, keeps_others=keeps_streamed, reveals=not is_stopped)
    if has_ended and _has_text(streamed) and not _has_text(turn.messages.within()):
        turn.warn_once(
            "withdrawn text",
            "a turn has streamed text, but has added no AI message to the graph's 'messages', so the history has no"
            " text: if the graph writes its answers to other keys, pass keep_streamed=True to host()",
            name="streamed-text-withdrawn",
        )


def streamed_texts(turn: TurnContext, rewritten: Collection[str]) -> list[str]:
    """Return the texts that readers have got. Call it before ``record_texts``, which makes them indistinguishable."""
    texts = (message for message in turn.messages.within() if message["kind"] == "text")
    return [message["text"] for message in texts if not message.get("internal") and message["text"] not in rewritten]


async def stream_the_rest(turn: TurnContext, streamed: Sequence[str]) -> None:
    """Stream the recorded texts that follow the last streamed one. An earlier one would arrive after the answer.

    They can't stream when they are written, since a later node, such as a guardrail, may withdraw them.
    """
    rest: list[StoredMessage] = []
    for message in turn.messages.within():
        if message["kind"] != "text" or message.get("internal"):
            continue
        if any(is_same_text(message, text) for text in (*streamed, "".join(streamed))):  # a node may join its models'
            rest.clear()
        else:
            rest.append(message)
    for message in rest:
        source, text = message["source"], message["text"]
        if source:
            await turn.emit(TextDelta("", source))
        await turn.emit(TextDelta(text, source))
        await turn.emit(TextEdit(source=source, old=text))  # the history has it already, in its position


def _has_text(messages: Iterable[StoredMessage]) -> bool:
    return any(message["kind"] == "text" for message in messages)


def _by_identity(messages: Iterable[Any]) -> dict[object, Any]:
    """Return the messages by id, in their order. One without an id counts as the nth with its content."""
    found: dict[object, Any] = {}
    counts: Counter[str] = Counter()
    for message in messages:
        key: object = id_of(message)
        if key is None:
            content = _content_of(message)
            counts[content] += 1
            key = content, counts[content]
        found[key] = message
    return found


def _content_of(message: Any) -> str:
    """Return a message's content, without the cost of converting it. A checkpoint turns a tuple into a list."""
    if isinstance(message, list | tuple):
        return str(list(message))
    return str(message.get("content") if isinstance(message, dict) else getattr(message, "content", message))
