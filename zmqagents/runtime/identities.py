"""Agent ids as texts and back, cached because AutoGen validates each new one; and ids for messages."""

from __future__ import annotations

from autogen_core import AgentId, TopicId

from zmqagents._platform import environment
from zmqagents._text import check_text
from zmqagents.errors import SerializationError
from zmqagents.protocol.wire.ids import AgentKey

MAX_CACHED = 100_000  # about 30 MiB; then the cache is emptied
_COUNTER = 1 << 48  # the counter's start, so that it always has 12 hexadecimal digits after a leading 1
_UUID_CHARS = 36
_HYPHENS = 4

_ids: dict[AgentKey, AgentId] = {}


def agent_key(agent_id: AgentId) -> AgentKey:
    """Return the text ``type/key``. Raises TypeError for anything but an AgentId."""
    if not isinstance(agent_id, AgentId):
        raise TypeError(f"{agent_id!r:.80} is not an AgentId: write AgentId(type, key)")
    return str(agent_id)


def check_topic(topic_id: TopicId) -> None:
    """Raise TypeError for anything but a TopicId."""
    if not isinstance(topic_id, TopicId):
        raise TypeError(f"{topic_id!r:.80} is not a TopicId: write TopicId(type, source)")


def is_agent_key(text: object) -> bool:
    """Return whether it is a valid agent id for the wire."""
    if not isinstance(text, str) or text.find("/") < 1:
        return False
    try:
        check_text("the agent id", text)
    except SerializationError:
        return False
    return True


def agent_id(key: AgentKey) -> AgentId:
    """Return the AgentId of ``type/key``. Raises ValueError if AutoGen refuses its type."""
    known = _ids.get(key)
    if known is None:
        if len(_ids) >= MAX_CACHED:
            _ids.clear()
        known = _ids[key] = AgentId.from_str(key)
    return known


def is_generated_id(message_id: str) -> bool:
    """Return whether ``MessageIds`` has made the id, here or in another process, rather than the application."""
    return message_id[14:15] == "8" and message_id.count("-") == _HYPHENS and len(message_id) == _UUID_CHARS


class MessageIds:
    """Creates ids for messages that are sent without one.

    They are UUIDs of version 8 (RFC 9562, section 5.8): 74 random bits per runtime, and a counter. ``uuid4`` would
    be much slower, as it asks the operating system for randomness each time.
    """

    def __init__(self) -> None:
        entropy = environment.current.entropy
        high = entropy.randbytes(6).hex()
        middle = entropy.getrandbits(12)
        low = 0x8000 | entropy.getrandbits(14)  # the variant of RFC 9562
        self._prefix = f"{high[:8]}-{high[8:]}-8{middle:03x}-{low:04x}-"
        self._count = _COUNTER

    def next(self) -> str:
        """Return a new id."""
        self._count += 1
        return self._prefix + hex(self._count)[3:]  # half the time of a format
