"""Reads whole turns for a client, whose ``history()`` leaves out the archived contents of large ones."""

# ruff: noqa: SLF001

from __future__ import annotations

from zmqagents.conversations import Conversation, File, HistoryEntry
from zmqagents.conversations.client.conversation import HistoryPage
from zmqagents.conversations.history.stored_turns import ABSENT_URL


async def read_page(chat: Conversation, last: int | None, before: str | None = None) -> HistoryPage:
    """Return the turns of ``Conversation.history``, or as many of the last as fit into ``max_message_bytes``."""
    return await chat._read_page(last, before, is_whole=True, max_bytes=chat._runtime.config.max_message_bytes)


async def read_turn(chat: Conversation, turn_id: str) -> list[HistoryEntry]:
    """Return the two entries of a finished turn of any age; none if the history lacks it."""
    return await chat._read_turn(turn_id)


def needs_link(file: File, max_bytes: int) -> bool:
    """Return whether a page gets a link to this file of the history: it is too large, or was read without content."""
    return file.url == ABSENT_URL or len(file.content or b"") > max_bytes
