"""The rows that compare a hosted graph with LangGraph's own checkpointer, at several lengths of a conversation."""

from __future__ import annotations

from functools import partial

from .results import Better, Goal
from .row import Row
from .turn_measures import cost_per_turn, have_history

HOSTED, PEERS = "hosted-langgraph", ("langgraph", "langgraph-delta")
_GOALS = {10: Goal(HOSTED, "langgraph", must=2.2, aim=1.5), 1_000: Goal(HOSTED, "langgraph", must=0.6)}

_BY_LENGTH = tuple(
    Row(
        f"langgraph-{length}",
        f"CPU of a LangGraph turn with a tool, on PostgreSQL, at {length:,} turns",
        "ms",
        Better.LESS,
        (HOSTED, *PEERS),
        partial(cost_per_turn, length),
        partial(have_history, length),
        goals=(goal, Goal(HOSTED, "langgraph-delta", aim=1)),
    )
    for length, goal in _GOALS.items()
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
