"""Reserves the memory of a nested run for one user, or for one conversation, so that nobody else reads it.

A session is recognised by its object and its id. One in a SQLite file or on OpenAI's server is recognised by its
address, since a tool may create a new object for each run. The claims last as long as the process.
"""

from __future__ import annotations

import inspect
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from agents import OpenAIConversationsSession

from zmqagents.conversations import Turn
from zmqagents.conversations.ownership import claim

MAX_CLAIMS = 10_000  # of each table; the least recently used goes, and a shared memory is used often

SHARED_SESSION = (
    "the session or conversation_id of the inner agent {!r} has the messages of another user or conversation: create"
    " it for each run, with current_turn().conversation as its id"
)
_ATTRIBUTE = "_zmqagents_claims"


_by_address: dict[object, Any] = {}
_lock = threading.Lock()  # a synchronous tool starts its run in a thread


def claim_memory(options: Mapping[str, Any], turn: Turn) -> bool:
    """Reserve the memory in these arguments of ``Runner.run``. Returns False if it belongs to somebody else."""
    session = options.get("session")
    while hasattr(session, "underlying_session"):  # it is encrypted or compacted
        session = session.underlying_session  # type: ignore[union-attr, unused-ignore]
    if options.get("conversation_id"):
        return _claim(_by_address, options["conversation_id"], turn)
    if session is None or _is_scoped(session):
        return True
    attributes = getattr(session, "__dict__", {})
    if isinstance(session, OpenAIConversationsSession):
        try:
            if not _claim(_by_address, session.session_id, turn):
                return False
        except ValueError:  # it gets its id in its first run
            pass
        return _claim(attributes.setdefault(_ATTRIBUTE, {}), None, turn)
    if (address := _address_in_file(session)) is not None:
        return _claim(_by_address, address, turn)
    return _claim(attributes.setdefault(_ATTRIBUTE, {}), getattr(session, "session_id", None), turn)


def _is_scoped(session: Any) -> bool:
    """Return whether the application's class takes the run's context, by which it tells users apart."""
    is_of_sdk = getattr(session.get_items, "__module__", "").startswith("agents.")
    return not is_of_sdk and "wrapper" in inspect.signature(session.get_items).parameters


def _address_in_file(session: Any) -> tuple[Path, str, str] | None:
    """Return where one of the SDK's SQLite sessions has its items; None for any other session, or one in memory."""
    path = str(getattr(session, "db_path", ""))
    if path in ("", ":memory:") or not hasattr(session, "messages_table"):
        return None
    return Path(path).absolute(), session.messages_table, session.session_id


def _claim(claims: dict[object, Any], key: object, turn: Turn) -> bool:
    user = None if turn.user is None else turn.user.id
    with _lock:
        is_granted = claim(claims, key, turn.conversation, user)
        claims[key] = claims.pop(key)  # the most recently used comes last
        if len(claims) > MAX_CLAIMS:
            del claims[next(iter(claims))]
    return is_granted
