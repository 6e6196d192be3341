"""Stands in for a payment provider. Like a real one, it pays once per idempotency key."""

import os
import sqlite3
from contextlib import closing
from pathlib import Path

STATE_HOME = os.environ.get("XDG_STATE_HOME") or "~/.local/state"
LEDGER = Path(os.environ.get("CHAT_LEDGER", f"{STATE_HOME}/zmqagents/chat-backend-refunds.db")).expanduser()


def price_of(order: int) -> int:
    """In euros. Orders from number 1000 on are wholesale."""
    return 480 if order >= 1_000 else 12


def refund(order: int, *, idempotency_key: str) -> str:
    LEDGER.parent.mkdir(parents=True, exist_ok=True)
    with closing(sqlite3.connect(LEDGER, timeout=60)) as ledger, ledger:
        ledger.execute("CREATE TABLE IF NOT EXISTS refunds (key TEXT PRIMARY KEY, order_id INTEGER, requests INTEGER)")
        ledger.execute(
            "INSERT INTO refunds VALUES (?, ?, 1) ON CONFLICT (key) DO UPDATE SET requests = requests + 1",
            (idempotency_key, order),
        )
        [receipt] = ledger.execute("SELECT rowid FROM refunds WHERE key = ?", (idempotency_key,)).fetchone()
    return f"Order {order} is refunded, with receipt {receipt}."
