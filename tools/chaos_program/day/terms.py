"""What the agents, their users and the audit agree on. It imports no framework, so the conductor needn't either."""

from __future__ import annotations

import zlib

PYDANTIC, GRAPH = "pydantic", "graph"
APPROVER, GROUP = "boss", "managers"
ANSWER_TIMEOUT_S = 4.0
INBOX = "inbox"  # the approver's mail: a folder with an empty file for each notification
RECEIPT = "receipt-"
FINISHED = "finished"  # the model's word for a tool of which it knows only that
TOOLS_FOR = {"chat": (), "mail": ("mail",), "refund": ("mail", "refund")}
"""By a message's wish, in the order in which the model calls them."""


def photo_id(content: bytes) -> str:
    """Return a word that stands for the photo."""
    return f"photo-{zlib.crc32(content):08x}"
