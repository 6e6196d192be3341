"""Converts attached files, and puts those with text into UTF-8 for a model."""

from __future__ import annotations

from typing import Any

from langchain_core.messages import BaseMessage
from langchain_core.prompt_values import ChatPromptValue, PromptValue

from zmqagents.conversations import File
from zmqagents.conversations.messages import base64_of
from zmqagents.conversations.text_files import substitutes


def block_of(file: File | str) -> dict[str, Any]:
    """Convert an attached file, or a text, into a LangChain content block."""
    if isinstance(file, str):
        return {"type": "text", "text": file}
    kind = file.media_type.partition("/")[0]
    block = {"type": kind if kind in ("audio", "image", "video") else "file", "mime_type": file.media_type}
    source = {"url": file.url} if file.content is None else {"base64": base64_of(file)}
    return {**block, **source, **({"extras": {"filename": file.name}} if file.name else {})}


def readable(prompt: PromptValue) -> PromptValue:
    """Return a chat model's prompt, or a copy with its text files in UTF-8."""
    if not isinstance(prompt, ChatPromptValue):
        return prompt
    messages = list(map(_readable_message, prompt.messages))
    is_same = all(new is old for new, old in zip(messages, prompt.messages, strict=True))
    return prompt if is_same else prompt.model_copy(update={"messages": messages})


def _readable_message(message: BaseMessage) -> BaseMessage:
    if message.type != "human" or isinstance(message.content, str):
        return message
    content = [new for block in message.content for new in _readable_block(block)]
    return message if content == message.content else message.model_copy(update={"content": content})


def _readable_block(block: Any) -> list[Any]:
    if not (isinstance(block, dict) and block.get("type") == "file" and block.get("base64")):
        return [block]
    others = substitutes(block["base64"], block.get("mime_type") or "", (block.get("extras") or {}).get("filename"))
    return [block] if others is None else list(map(block_of, others))
