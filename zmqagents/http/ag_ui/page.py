"""What a client has, and the snapshots that correct it.

A snapshot replaces all of a page's messages, and the page uploads them all with each run. The rules, by priority:

1. The upload must fit into a request. Once a page is over half of the largest body, a snapshot *reduces* it: it drops
   the oldest calls and turns. That halves the page, so these snapshots at most double what the turns cost.
2. Any other snapshot retains the calls and turns that the page has. Even a reducing one retains the page's version of
   an argument or result that the history has abridged, unless the call is too large by itself.
3. A page that has what the snapshot would give it gets none.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import cached_property
from itertools import accumulate, dropwhile
from typing import Any, Literal, NamedTuple, TypeAlias

import msgspec

from zmqagents._text import abridged
from zmqagents.conversations import File
from zmqagents.http.ag_ui.messages import Message, as_text, card_messages, text_message
from zmqagents.http.ag_ui.runs import PartSource, ThreadMessage
from zmqagents.http.bodies import encode_json
from zmqagents.http.history import needs_link
from zmqagents.http.threads.starter import message_id_of
from zmqagents.http.threads.thread import Card, Item, Thread, UserMessage

_Key: TypeAlias = tuple[Literal["text", "arguments", "result"], str]  # with the id of the message, or of the call
FileUrl: TypeAlias = Callable[[str, int], str]  # returns the link to a turn's attachment, by its number


class PageLimits(NamedTuple):
    """The shares of the largest body that a page may take."""

    full_bytes: int
    """The size beyond which the page is reduced. The other half is for the next message."""
    turns_bytes: int
    """What a reduced page has of the newest turns, with their calls and reasoning but without their files."""
    details_bytes: int
    """What a snapshot adds of the newest calls and reasoning, and again of the newest files."""

    @classmethod
    def of(cls, max_body_bytes: int) -> PageLimits:
        """Return the limits for a server's ``max_body_bytes``."""
        return cls(max_body_bytes // 2, max_body_bytes // 4, max_body_bytes // 8)


class ClientPage:
    """The messages of one client: those that it has uploaded, as the events of the run have changed them."""

    def __init__(self, uploaded: list[ThreadMessage], body_bytes: int, limits: PageLimits, url_of: FileUrl) -> None:
        self.limits = limits
        self.url_of = url_of
        self._reset(msgspec.to_builtins(uploaded), body_bytes)

    def _reset(self, messages: list[Message], size_bytes: int) -> None:
        self.messages = {message["id"]: message for message in messages}
        """The page's messages, by id."""
        self.settled_ids = {message["id"] for message in messages if message["role"] != "user"}
        """The ids of the agent's messages in the upload, or in the last snapshot."""
        self._call_ids = {call_id for message in messages for call_id, _ in _calls_in(message)}
        self._size_bytes = size_bytes

    def has_any(self, messages: list[Message]) -> bool:
        """Return whether the page has one of these messages, in any version."""
        return any(message["id"] in self.messages for message in messages)

    def has_call(self, call_id: str) -> bool:
        """Return whether the page has a call with this id."""
        return call_id in self._call_ids

    def add(self, message: Message) -> None:
        """Note a message that events have begun or completed."""
        self.messages[message["id"]] = message
        self._call_ids.update(call_id for call_id, _ in _calls_in(message))
        self._size_bytes += _size_of(message)

    def update(self, thread: Thread, *, is_forced: bool = False) -> list[list[Message]]:
        """Return the snapshots after which the page shows this thread; none if it does already."""
        is_full = self._size_bytes > self.limits.full_bytes
        snapshot = _Snapshot(self, is_reducing=is_full).of(thread.exchanges())
        if not is_full and _size_of(snapshot) > self.limits.full_bytes:  # with the messages that the page has missed
            snapshot = _Snapshot(self, is_reducing=True).of(thread.exchanges())
        if not (is_forced or is_full) and self._shows(snapshot):
            return []
        snapshots = [*self._clearing_for(snapshot), snapshot]
        self._reset(snapshot, _size_of(snapshot))
        return snapshots

    def shows_last_exchange(self, thread: Thread) -> bool:
        """Return whether the page needs no ``update``, given that only the last exchange has changed since one."""
        snapshot = _Snapshot(self, is_reducing=False).of(thread.exchanges(-1))
        return self._size_bytes <= self.limits.full_bytes and self._shows(snapshot, is_end=True)

    def _shows(self, snapshot: list[Message], *, is_end: bool = False) -> bool:
        own = list(self.messages.values())
        # The page may have turns before those read. Before a thread's only turn, they are of a deleted conversation.
        if is_end or sum(message["role"] == "user" for message in snapshot) > 1:
            own = list(dropwhile(lambda message: message["id"] != snapshot[0]["id"], own))
        # Clients choose the position of a result, and assistant-ui merges calls into the messages around them.
        common = {message["id"] for message in own} & {
            message["id"] for message in snapshot if message["role"] != "tool"
        }
        own_order, order = (
            [message["id"] for message in messages if message["id"] in common] for messages in (own, snapshot)
        )
        return own_order == order and _contents_of(own) == _contents_of(snapshot)

    def _clearing_for(self, snapshot: list[Message]) -> list[list[Message]]:
        """Return the snapshots that must empty the page before this one.

        Clients append the messages that are new to them, which may give the wrong order.
        """
        ids = dict.fromkeys(message["id"] for message in snapshot)
        retained = [message_id for message_id in self.messages if message_id in ids]
        reasoning = [message_id for message_id, message in self.messages.items() if message["role"] == "reasoning"]
        if retained == list(ids)[: len(retained)] and ids.keys() >= set(reasoning):
            return []
        # They retain reasoning through a snapshot without any, unless it has got another role first.
        disguised = [{"id": message_id, "role": "assistant", "content": ""} for message_id in reasoning]
        return [disguised, []] if disguised else [[]]


class _Snapshot:
    """Selects the messages of one snapshot, from the newest to the oldest."""

    def __init__(self, page: ClientPage, *, is_reducing: bool) -> None:
        self._page = page
        self._limits = page.limits
        self._is_reducing = is_reducing
        self._left_file_bytes = self._left_detail_bytes = page.limits.details_bytes
        self._is_settled = False
        """Whether the page had a later message before this turn. What it lacks from here on was dropped, not missed."""

    @cached_property
    def _contents(self) -> dict[_Key, str]:
        return _contents_of(self._page.messages.values())

    def of(self, exchanges: list[list[Item]]) -> list[Message]:
        snapshot: list[Message] = []
        size_bytes = 0
        for items in reversed(exchanges):
            messages = [message for item in reversed(items) for message in reversed(self._messages_of(item))][::-1]
            size_bytes += _size_of(messages)
            base64_bytes = (self._limits.details_bytes - self._left_file_bytes) * 4 // 3
            is_beyond_limit = bool(snapshot) and size_bytes - base64_bytes > self._limits.turns_bytes
            # Older turns go if the page is being reduced, and stay out if an earlier reduction has dropped them.
            if is_beyond_limit and (self._is_reducing or self._is_settled) and not self._retains(messages):
                break
            snapshot[:0] = messages
        is_too_large = self._is_reducing and _size_of(snapshot) > self._limits.full_bytes
        return self._end_of(snapshot) if is_too_large else snapshot

    def _retains(self, messages: list[Message]) -> bool:
        return not self._is_reducing and self._page.has_any(messages)

    def _messages_of(self, item: Item) -> list[Message]:
        if isinstance(item, UserMessage):
            return [self._user_message(item)]
        messages = card_messages(self._as_on_page(item)) if isinstance(item, Card) else [text_message(item)]
        self._is_settled |= any(message["id"] in self._page.settled_ids for message in messages)
        if messages[-1]["role"] == "assistant":  # a text, or a call that waits
            return messages
        if self._is_settled and isinstance(item, Card) and item.is_abridged and not self._page.has_any(messages):
            self._left_detail_bytes = 0  # its whole version didn't fit, so the history's must not replace it
        self._left_detail_bytes -= _size_of(messages)
        return messages if self._left_detail_bytes >= 0 or self._retains(messages) else []

    def _as_on_page(self, card: Card) -> Card:
        """Restore a shortened call's full arguments and result from the page."""
        # A reused id loses its suffix once its first use has left the history, which is not worth a snapshot.
        if card.has_result and self._page.has_call(card.unique_id):
            card = replace(card, call_id=card.unique_id)
        own = self._page.messages
        # Without the result, the page may have missed that an approver has edited the arguments.
        is_current = card.result_id in own or (card.message_id in own and not card.is_edited)
        if not (card.is_abridged and is_current):
            return card
        arguments = self._contents.get(("arguments", card.call_id), as_text(card.arguments))
        result = self._contents.get(("result", card.call_id), as_text(card.result)) if card.has_result else None
        is_too_large = self._is_reducing and _size_of([arguments, result]) > self._limits.details_bytes
        is_own_abridged = arguments == as_text(card.arguments) and result in (None, as_text(card.result))
        if is_too_large or is_own_abridged:
            return card
        return replace(card, arguments=arguments, result=result, is_abridged=False)

    def _user_message(self, message: UserMessage) -> Message:
        """Return a user's message with the files that fit, and links to the others."""
        turn_id, given = message
        parts = [{"type": "text", "text": given.text}] if given.text else []
        for number, file in enumerate(given.files):
            if not needs_link(file, self._left_file_bytes):
                self._left_file_bytes -= len(file.content or b"")
                parts.append(_file_part(file))
            else:
                parts.append(_file_part(File(file.media_type, url=self._page.url_of(turn_id, number))))
        user = {"id": message_id_of(turn_id), "role": "user", "content": parts if given.files else given.text}
        return {**user, "metadata": {"notice": True}} if given.notice else user

    def _end_of(self, messages: list[Message]) -> list[Message]:
        """Return the last messages of a turn that fills a page by itself; at least one."""
        sizes = accumulate(map(_size_of, reversed(messages)))
        count = sum(size_bytes <= self._limits.full_bytes for size_bytes in sizes)
        last = messages[-1]
        # The client sends a user's message again to retry it, and runs a call with its arguments, so those stay whole.
        if count == 0 and last["role"] == "assistant" and "content" in last:
            return [{**last, "content": abridged(last["content"], self._limits.details_bytes)}]
        return list(dropwhile(lambda message: message["role"] == "tool", messages[-max(count, 1) :]))


def _contents_of(messages: Iterable[Message]) -> dict[_Key, str]:
    """Return what a reader sees of these messages, however a client has grouped them."""
    contents: dict[_Key, str] = {}
    for message in messages:
        text = _text_in(message.get("content"))
        if message["role"] == "tool":
            contents["result", str(message["toolCallId"])] = text
        elif text or message["role"] == "user":
            contents["text", message["id"]] = text
        if message.get("toolCalls"):
            contents.update((("arguments", call_id), arguments) for call_id, arguments in _calls_in(message))
    return contents


def _text_in(content: Any) -> str:
    """Return the text of a message's content.

    Files don't count, since a link is as good as the content. Uploaded messages are not validated.
    """
    if isinstance(content, list):
        return "\n".join(str(part["text"]) for part in content if isinstance(part, dict) and part.get("text"))
    return str(content or "")


def _calls_in(message: Message) -> Iterator[tuple[str, str]]:
    """Yield the id and the arguments of each well-formed call."""
    calls = message.get("toolCalls")
    for call in calls if isinstance(calls, list) else ():
        match call:
            case {"id": str(call_id), "function": {"arguments": str(arguments)}}:
                yield call_id, arguments


def _size_of(value: Any) -> int:
    return len(encode_json(value))


def _file_part(file: File) -> dict[str, Any]:
    kind = file.media_type.partition("/")[0]
    source = PartSource("url", file.url or "", file.media_type)
    if file.content is not None:
        source = PartSource("data", base64.b64encode(file.content).decode(), file.media_type)
    return {"type": kind if kind in ("image", "audio", "video") else "document", "source": source}
