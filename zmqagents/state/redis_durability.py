"""Judges by a Redis server's ``INFO`` whether it can lose the writes that it has confirmed.

Only what the server reports counts against it: a managed server may omit fields, and a user may not run ``INFO``.
"""

from __future__ import annotations

import re
from collections.abc import Mapping


def parse_info(response: bytes) -> dict[str, str]:
    """Return the fields of a response to ``INFO``."""
    return dict(re.findall(r"(\w+):(\S*)", response.decode(errors="replace")))


def refusal_of(info: Mapping[str, str], *, awaits_replicas: bool) -> str:
    """Return why a primary is refused, and what to change; "" if it isn't.

    If the URL ``awaits_replicas``, no write is confirmed without one.
    """
    faults = []
    if info.get("aof_enabled") == "0" and info.get("connected_slaves") == "0" and not awaits_replicas:
        # In this order: a server that is restarted with appendonly yes ignores its snapshot, and starts empty.
        faults.append(
            "It has `appendonly no` and no replica, so a crash loses everything since its last snapshot: run"
            " `CONFIG SET appendonly yes`, and then add `appendonly yes` to its configuration."
        )
    policy = info.get("maxmemory_policy", "noeviction")
    if policy != "noeviction" and info.get("maxmemory", "0") != "0":
        evicted = "states, jobs, reminders and stored events"
        if policy.startswith("volatile"):
            evicted = "the responses that keep a retried call from running twice"
        faults.append(
            f"It has `maxmemory-policy {policy}` and `maxmemory {info['maxmemory']}`, so it evicts {evicted} when it"
            " is full: set `maxmemory-policy noeviction`."
        )
    if not faults:
        return ""
    return (
        f"this server can lose confirmed writes. {' '.join(faults)} To accept that risk instead, add"
        " ?allow_data_loss=true to the URL"
    )
