"""Converts attached files, and gets text that is not UTF-8 past Pydantic AI's clients, most of which raise for it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from pydantic_ai.messages import (
    AudioUrl,
    BinaryContent,
    DocumentUrl,
    ImageUrl,
    ModelMessage,
    UserContent,
    UserPromptPart,
    VideoUrl,
)

from zmqagents.conversations import File
from zmqagents.conversations.text_files import substitutes, why_unreadable, with_advice

_URLS: dict[str, Any] = {"audio": AudioUrl, "image": ImageUrl, "video": VideoUrl}


def content_of(file: File) -> UserContent:
    """Convert an attached file."""
    if file.content is not None:
        return BinaryContent.narrow_type(BinaryContent(file.content, media_type=file.media_type, identifier=file.name))
    url: UserContent = _URLS.get(file.media_type.partition("/")[0], DocumentUrl)(file.url, media_type=file.media_type)
    return url


@contextmanager
def readable(messages: list[ModelMessage]) -> Iterator[list[ModelMessage]]:
    """Yield the messages for a request, with their text files in UTF-8. An error names the file that has caused it."""
    has_files = any(_files_in(part) for message in messages for part in message.parts)
    try:
        yield list(map(_readable_message, messages)) if has_files else messages
    except UnicodeDecodeError as error:
        files = (file for message in messages for part in message.parts for file in _files_in(part))
        file = next((file for file in files if file.data == error.object), None)
        if file is None:
            raise
        # Without the file's content, which would be stored and logged with the error.
        why, wrong = why_unreadable(file.media_type, file.identifier), error.object[error.start : error.end]
        raise with_advice(UnicodeDecodeError(error.encoding, wrong, 0, len(wrong), why), why) from None


def _files_in(part: object) -> list[BinaryContent]:
    if not isinstance(part, UserPromptPart) or isinstance(part.content, str):
        return []
    return [item for item in part.content if isinstance(item, BinaryContent)]


def _readable_message(message: Any) -> Any:
    parts = [
        replace(part, content=[new for item in part.content for new in _readable_item(item)])
        if _files_in(part)
        else part
        for part in message.parts
    ]
    return message if parts == message.parts else replace(message, parts=parts)


def _readable_item(item: UserContent) -> list[UserContent]:
    others = substitutes(item.data, item.media_type, item.identifier) if isinstance(item, BinaryContent) else None
    return [item] if others is None else [other if isinstance(other, str) else content_of(other) for other in others]
