"""Stores the states that the application has loaded before the start, or refuses the start if others are stored.

Neither state may silently give way. The stored one may be another user's, and the loaded one may be an initial state,
which would erase all progress at each start.
"""

from __future__ import annotations

from contextlib import suppress

from autogen_core import Agent

from zmqagents._text import printable
from zmqagents.errors import ConfigError, SerializationError, StateVersionError
from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.runtime.activations.persistence import present_state, state_of
from zmqagents.runtime.activations.state_manager import StateManager
from zmqagents.runtime.activations.summaries import summarizer_of, summary_writes
from zmqagents.runtime.serialization.state import decode_state, encode_state, split_state
from zmqagents.state.records import Transaction
from zmqagents.state.store import Change, read_value


async def store_early_loads(states: StateManager, agents: dict[AgentKey, Agent]) -> None:
    """Store the agents' states where none is stored, since their first messages may go to other processes.

    Raises ConfigError if a different one is stored, StoreError, and what ``state_of`` raises.
    """
    new = {}
    for key, agent in agents.items():  # all are checked first, so that a refused start stores nothing
        if stored := await read_value(states.store, key):
            await _require_equal(key, agent, stored)
        else:
            new[key] = await state_of(agent)
    for key, state in new.items():
        while not await _insert(states, key, agents[key], state):
            pass  # another process has claimed the row meanwhile


async def _insert(states: StateManager, key: AgentKey, agent: Agent, state: bytes) -> bool:
    [row] = await states.store.claim([key])
    if row.value:  # another process has been first
        await _require_equal(key, agent, row.value)
        return True
    change = Change(key, row.version, state)
    summarize = summarizer_of(type(agent))
    if summarize is not None and states.has_index:
        [is_stored] = await states.store.transact([Transaction(summary_writes(key, state, summarize), [change])])
    else:
        [is_stored] = await states.store.commit([change])
    return is_stored


async def _require_equal(key: AgentKey, agent: Agent, stored: bytes) -> None:
    # A state that can't be encoded or decoded is a different one, and so is one with arrays, which have no truth value.
    with suppress(SerializationError, StateVersionError, ValueError):
        loaded = encode_state(await agent.save_state())
        present = encode_state(await present_state(key, type(agent), stored))
        # A state that the application has kept as JSON has lists in place of tuples.
        if loaded == present or split_state(loaded)[0] == split_state(present)[0]:
            return
        if decode_state(loaded) == decode_state(present):  # equal sets may be written in different orders
            return
    raise ConfigError(
        f"load_state() gave {printable(key)} a state before start(), but the store has a different one. To replace the"
        " stored state, load after start(). If this program keeps its states itself, pass state=None. If it is an"
        " initial state, set it in the agent's constructor"
    )
