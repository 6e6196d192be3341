"""Connects a conversation's archive with its commits, or with its saved state if no store has records."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from autogen_core import AgentId

from zmqagents._logging import Log
from zmqagents.conversations.history.archive import CARRIED_KEY, Archive
from zmqagents.conversations.history.transcript import Transcript
from zmqagents.conversations.hosting.base import is_cluster
from zmqagents.errors import SerializationError
from zmqagents.runtime.api.client import ZmqAgentRuntime, internals_of
from zmqagents.runtime.api.serialization import FrozenState, encode_state

logger = Log()

MAX_DELETED_TURNS = 4_096  # by one turn, after `max_history` was set on a long history
_LEFT_BEHIND = (
    "the saved state of %s lacks the oldest turns or files of its history, which don't fit into max_message_bytes. They"
    " are lost when the conversation moves or is loaded again: set `state` (ZMQAGENTS_STATE) to a built-in store"
)


class Archiver:
    """Writes and deletes one conversation's archived turns."""

    def __init__(self, cluster: ZmqAgentRuntime, agent: AgentId) -> None:
        self._cluster = cluster
        self._id = agent
        self.archive = Archive(partial(_read_records, cluster, agent))
        self._abandoned_ids: list[str] = []
        self._last_name = ""
        """That of a record in the latest write. Once it is committed, all are."""

    @property
    def _is_stored(self) -> bool:
        return is_cluster(self._cluster) and internals_of(self._cluster).can_write_with_state(self._id)

    def take_changes(self, transcript: Transcript) -> Transcript:
        """Apply a transcript's ``to_archive``, and return the transcript without it."""
        if not transcript.to_archive:
            return transcript
        self._change(transcript.to_archive)
        return replace(transcript, to_archive={})

    def _change(self, values: Mapping[str, Any]) -> None:
        self.archive.change(values)
        if None in values.values() and not self._is_stored:
            self.archive.drop_deletions()

    # -- deleting ------------------------------------------------------------------------------------------------------

    def abandon(self, transcript: Transcript) -> None:
        """Note that this transcript's whole history is deleted."""
        if transcript.archive is not None:
            self.archive.drop_unsent()
            self._abandoned_ids.append(transcript.archive.id)

    def has_dropped(self, transcript: Transcript, max_history: int | None) -> bool:
        """Return whether ``delete_dropped`` has anything to do."""
        return bool(self._abandoned_ids or _surplus(transcript, max_history))

    async def delete_dropped(self, transcript: Transcript, max_history: int | None) -> Transcript:
        """Delete the abandoned archives, and the turns beyond ``max_history``. Raises StateError.

        Returns the transcript without those turns.
        """
        for archive_id in self._abandoned_ids if self._is_stored else ():
            self._change(dict.fromkeys(await internals_of(self._cluster).list_archive(self._id, archive_id)))
        self._abandoned_ids = []
        extent = transcript.archive
        numbers = _surplus(transcript, max_history)
        if extent is None or not numbers:
            return transcript
        turns = list(filter(None, await self.archive.read(map(extent.turn, numbers))))
        indexes = [extent.number_by_id(turn["id"]) for turn in turns]
        # A later turn may have the same id.
        own = [name for name, found in zip(indexes, await self.archive.read(indexes), strict=True) if found in numbers]
        self._change(dict.fromkeys([*own, *map(extent.turn, numbers), *map(extent.whole, numbers)]))
        size_bytes = extent.size_bytes - sum(turn["bytes"] + turn.get("archived", 0) for turn in turns)
        return replace(transcript, archive=extent._replace(start=numbers.stop, size_bytes=size_bytes))

    # -- saving and loading --------------------------------------------------------------------------------------------

    def saved_with(self, stored: FrozenState, version: int, max_bytes: int) -> FrozenState:
        """Add the archive's changes to the commit of this state, or else return a state that carries them."""
        if self._is_stored:
            internals = internals_of(self._cluster)
            if not internals.is_writing_archive(self._id, self._last_name):
                self.archive.note_committed()
            if self.archive.has_unsent:
                bodies = self.archive.take_unsent()
                internals.write_archive(self._id, bodies)
                self._last_name = next(iter(bodies))
            return stored
        if not self.archive.has_unsent:
            return stored
        try:
            state_bytes = len(encode_state(stored, version))
        except SerializationError:  # it can be loaded only in this process, where no limit applies
            state_bytes = 0
        # The margin is for the message around the state, and for the member's name.
        records, left_count = self.archive.carried(max_bytes - max_bytes // 16 - state_bytes)
        if left_count:
            logger.warn_once("history-unsaved", self._id.type, _LEFT_BEHIND, self._id)
        return FrozenState({**stored, CARRIED_KEY: records}) if records else stored

    def load(self, state: Mapping[str, Any], transcript: Transcript) -> None:
        """Continue with the archive of a saved state. The purge deletes the one that it replaces."""
        self.archive.drop_unsent(except_for=transcript.archive)
        self.archive.change(state.get(CARRIED_KEY, {}))


async def _read_records(cluster: ZmqAgentRuntime, agent: AgentId, names: Sequence[str]) -> list[bytes | None]:
    if not is_cluster(cluster):
        return [None] * len(names)
    return await internals_of(cluster).read_archive(agent, names)


def _surplus(transcript: Transcript, max_history: int | None) -> range:
    """Return the numbers of the next archived turns to delete, which are from before ``max_history`` was set."""
    extent = transcript.archive
    if extent is None or max_history is None:
        return range(0)
    stop = min(extent.stop, extent.stop + len(transcript.turns) - max_history, extent.start + MAX_DELETED_TURNS)
    return range(extent.start, stop)
