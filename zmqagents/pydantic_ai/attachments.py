"""Converts attached files, and gets text that is not UTF-8 past Pydantic AI's clients, most of which raise for it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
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
    files = [file for message in messages for part in message.parts for file in _files_in(part)]
    try:
        yield [_converted(message, _readable_file) for message in messages] if files else messages
    except UnicodeDecodeError as error:
        file = next((file for file in files if file.data == error.object), None)
        if file is None:
            raise
        # Without the file's content, which would be stored and logged with the error.
        why, wrong = why_unreadable(file.media_type, file.identifier), error.object[error.start : error.end]
        raise with_advice(UnicodeDecodeError(error.encoding, wrong, 0, len(wrong), why), why) from None


def storable(messages: list[ModelMessage], attached: Sequence[File]) -> list[ModelMessage]:
    """Return the messages after a turn, with its text files in UTF-8, so that an export works unhosted too."""

    def convert(file: BinaryContent) -> list[UserContent]:
        is_attached = any(file.data == known.content for known in attached)
        return _readable_file(file)[:1] if is_attached else [file]  # without a note

    return [_converted(message, convert) for message in messages] if attached else messages


def _files_in(part: object) -> list[BinaryContent]:
    if not isinstance(part, UserPromptPart) or isinstance(part.content, str):
        return []
    return [item for item in part.content if isinstance(item, BinaryContent)]


def _converted(message: Any, convert: Callable[[BinaryContent], list[UserContent]]) -> Any:
    """Return the message, or a copy in which the user's files are converted."""

    def items_of(part: Any) -> list[UserContent]:
        return [new for item in part.content for new in (convert(item) if isinstance(item, BinaryContent) else [item])]

    parts = [replace(part, content=items_of(part)) if _files_in(part) else part for part in message.parts]
    return message if parts == message.parts else replace(message, parts=parts)


def _readable_file(file: BinaryContent) -> list[UserContent]:
    others = substitutes(file.data, file.media_type, file.identifier)
    return [file] if others is None else [other if isinstance(other, str) else content_of(other) for other in others]
