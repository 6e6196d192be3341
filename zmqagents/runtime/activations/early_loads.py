"""Warns if the store's state replaces a different one, which the application has loaded before the start.

The store wins. *Rejected:* committing the loaded state, which would cost a program that loads an initial state before
every start its progress; raising, which would stop that program.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from autogen_core import Agent

from zmqagents._logging import Log
from zmqagents._text import printable
from zmqagents.errors import StoreError
from zmqagents.protocol.wire.ids import AgentKey, agent_type_of
from zmqagents.runtime.activations.state_manager import StateManager
from zmqagents.runtime.serialization.state import decode_state, encode_state, split_state
from zmqagents.state.store import read_value


class EarlyLoads:
    """The persisted instances that were given a state while the store was closed, until they are activated."""

    def __init__(self, states: StateManager) -> None:
        self._states = states
        self._given: dict[AgentKey, bytes] = {}
        """Their encoded states, which share nothing with the agents; empty if a state can't be encoded."""
        self._log = Log()

    def __bool__(self) -> bool:
        return bool(self._given)

    async def add(self, key: AgentKey, agent: Agent) -> None:
        """Remember the state that the agent has just loaded."""
        self._given[key] = await _encoded_state(agent)

    def discard(self, key: AgentKey) -> None:
        """Forget the state of an instance that is removed."""
        self._given.pop(key, None)

    async def activated(self, key: AgentKey, agent: Agent) -> None:
        """Compare the state that the agent was given, if any, with the one that it has got from the store."""
        given = self._given.pop(key, None)
        activation = self._states.get(key)
        if given is None or activation is None or activation.digest is None:  # the store has replaced nothing
            return
        if not self._log.has_logged("state-replaced", agent_type_of(key)):
            self._compare(key, given, await _encoded_state(agent))

    async def check_elsewhere(self, is_elsewhere: Callable[[AgentKey], bool]) -> None:
        """Compare the states of the agents that live in other processes, and so are not activated here."""
        for key, given in list(self._given.items()):
            if self._log.has_logged("state-replaced", agent_type_of(key)) or not is_elsewhere(key):
                continue
            try:
                stored = await read_value(self._states.store, key)
            except StoreError:  # the outage is logged where it matters
                return
            self.discard(key)
            if stored:
                self._compare(key, given, stored)

    def _compare(self, key: AgentKey, given: bytes, stored: bytes) -> None:
        if _are_equal(given, stored):
            return
        self._log.warn_once(
            "state-replaced",
            agent_type_of(key),
            "%s continues from its stored state, not from the different one that load_state() gave it before start()."
            " To replace the stored state, load after start(). If this program keeps its states itself, use no store."
            " If it is an initial state, set it in the agent's constructor. This is logged once for each agent type",
            printable(key),
        )


async def _encoded_state(agent: Agent) -> bytes:
    try:
        state: Mapping[str, Any] = await agent.save_state()
        return encode_state(state)
    except Exception:  # noqa: BLE001 - the application's code, which must not fail a load for a warning's sake
        return b""


def _are_equal(first: bytes, second: bytes) -> bool:
    if first == second:
        return True
    with suppress(ValueError):  # one is empty, or holds arrays, which have no truth value
        # A state that the application has stored as JSON has lists in place of tuples.
        if split_state(first)[0] == split_state(second)[0]:
            return True
        return decode_state(first) == decode_state(second)  # equal sets may be written in different orders
    return False
