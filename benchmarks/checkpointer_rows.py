"""The rows that compare a hosted graph with LangGraph's own checkpointer, at several lengths of a conversation."""

from __future__ import annotations

from functools import partial

from .results import Better, Goal
from .row import Row
from .turn_measures import cost_per_turn, have_history

LENGTHS = (10, 1_000)
HOSTED, PEERS = "hosted-langgraph", ("langgraph", "langgraph-delta")

_BY_LENGTH = tuple(
    Row(
        f"langgraph-{length}",
        f"CPU of a LangGraph turn with a tool, on PostgreSQL, at {length:,} turns",
        "ms",
        Better.LESS,
        (HOSTED, *PEERS),
        partial(cost_per_turn, length),
        partial(have_history, length),
        goals=tuple(Goal(HOSTED, peer, aim=1) for peer in PEERS),
    )
    for length in LENGTHS
)

CHECKPOINTER_ROWS = (
    *_BY_LENGTH,
    Row(
        "langgraph-openai",
        "CPU of a LangGraph turn with a tool and ChatOpenAI, on PostgreSQL, at 10 turns",
        "ms",
        Better.LESS,
        ("hosted-langgraph-openai", "langgraph-openai"),
        partial(cost_per_turn, 10),
        goals=(Goal("hosted-langgraph-openai", "langgraph-openai", must=1.3, aim=1.1),),
    ),
)
