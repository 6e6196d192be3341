"""A handler's response as the result of an MCP tool call, in the protocol's JSON form."""

from __future__ import annotations

import base64
import json
import re
from typing import Any

from zmqagents.admin.raw import describe_response

_DATA_URI = re.compile(r"\Adata:image/[\w.+-]+;base64,")
_SIGNATURES = re.compile(
    rb"(?P<png>\x89PNG\r\n\x1a\n)|(?P<jpeg>\xff\xd8\xff)|(?P<gif>GIF8[79]a)|(?P<webp>RIFF....WEBP)", re.DOTALL
)


def result_of(response: Any) -> dict[str, Any]:
    """Convert a handler's response to a tool result.

    Images become image content, and a placeholder in the text: base64 would only fill the model's context.
    """
    shown = describe_response(response)
    if "reply" not in shown:
        text = f"the response is a {shown['type']} as {shown['content_type']}, in base64: {shown['base64']}"
        return {"content": [_image(shown["base64"]) or _text(text)], "isError": False}
    images: list[dict[str, str]] = []
    value = _without_images(shown["reply"], images)
    block = _text(value if isinstance(value, str) else json.dumps(value, ensure_ascii=False))
    result = {"content": [block, *images], "isError": False}
    if isinstance(shown["reply"], dict):
        result["structuredContent"] = json.loads(_encodable(json.dumps(shown["reply"], ensure_ascii=False)))
    return result


def error_result(error: BaseException) -> dict[str, Any]:
    """Return a tool execution error, which the model gets to read."""
    return {"content": [_text(f"{type(error).__name__}: {error}")], "isError": True}


def _without_images(value: Any, images: list[dict[str, str]]) -> Any:
    if isinstance(value, dict):
        return {name: _without_images(item, images) for name, item in value.items()}
    if isinstance(value, list):
        return [_without_images(item, images) for item in value]
    if isinstance(value, str) and (image := _image(value)):
        images.append(image)
        return f"[image {len(images)}]"
    return value


def _image(text: str) -> dict[str, str] | None:
    """Return MCP image content for an image in base64 or a data URI, or None for any other string."""
    data = _DATA_URI.sub("", text).replace("-", "+").replace("_", "/")  # pydantic uses the URL-safe alphabet
    try:
        found = _SIGNATURES.match(base64.b64decode(data, validate=True))
    except ValueError:
        return None
    return None if found is None else {"type": "image", "data": data, "mimeType": f"image/{found.lastgroup}"}


def _text(text: str) -> dict[str, str]:
    return {"type": "text", "text": _encodable(text)}


def _encodable(text: str) -> str:
    """Replace lone surrogates, which the SDK can't write."""
    return text.encode(errors="replace").decode()
