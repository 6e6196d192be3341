"""Converts attached files, and puts those with text into UTF-8 for a model."""

from __future__ import annotations

from typing import Any

from zmqagents.conversations import File
from zmqagents.conversations.messages import base64_of
from zmqagents.conversations.text_files import substitutes


def content_of(file: File | str) -> dict[str, Any]:
    """Convert an attached file, or a text."""
    if isinstance(file, str):
        return {"type": "input_text", "text": file}
    url = file.url or f"data:{file.media_type};base64,{base64_of(file)}"
    if file.media_type.startswith("image/"):
        return {"type": "input_image", "image_url": url, "detail": "auto"}
    source = {"file_url": url} if file.url else {"file_data": url, "filename": file.name or "file"}
    return {"type": "input_file", **source}


def readable(given: Any) -> Any:
    """Return the input of a model call, with its text files in UTF-8."""
    return list(map(_readable_item, given)) if isinstance(given, list) else given


def _readable_item(item: Any) -> Any:
    if not (isinstance(item, dict) and item.get("role") == "user" and isinstance(item.get("content"), list)):
        return item
    return {**item, "content": [new for part in item["content"] for new in _readable_part(part)]}


def _readable_part(part: Any) -> list[Any]:
    if not (isinstance(part, dict) and isinstance(part.get("file_data"), str)):
        return [part]
    head, _, encoded = part["file_data"].partition(";base64,")
    others = substitutes(encoded, head.removeprefix("data:"), part.get("filename"))
    return [part] if others is None else list(map(content_of, others))
