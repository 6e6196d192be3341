"""The in-memory checkpointer of one turn, loaded from the conversation's state and exported to it afterwards."""

from __future__ import annotations

import builtins
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Any, NamedTuple, TypeAlias

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import (
    WRITES_IDX_MAP,
    BaseCheckpointSaver,
    ChannelVersions,
    Checkpoint,
    CheckpointMetadata,
    CheckpointTuple,
    get_checkpoint_metadata,
)
from langgraph.checkpoint.serde.base import SerializerProtocol
from langgraph.types import Interrupt

from zmqagents.langgraph import internals
from zmqagents.langgraph.blobs import Blob, keys_in
from zmqagents.langgraph.lists import KIND, Blocks, content_of
from zmqagents.langgraph.memos import Memos
from zmqagents.langgraph_log.entries import Stored

LongLists: TypeAlias = Mapping[tuple[str, str], Blocks]
"""The blocks of the long lists in a graph's state, such as its messages, by checkpoint namespace and channel."""
ExportedLists: TypeAlias = Sequence[tuple[str, Blocks]]
"""The long lists in an exported state: the text that stands for each, and its blocks."""


class ThreadNamespace(NamedTuple):
    """The thread id and namespace under which the checkpoints of a graph or subgraph are stored."""

    thread_id: str
    namespace: str
    """LangGraph's checkpoint namespace; empty for the root graph."""

    @classmethod
    def of(cls, config: RunnableConfig) -> ThreadNamespace:
        """Return the thread id and checkpoint namespace in ``config``."""
        return cls(config["configurable"]["thread_id"], config["configurable"].get("checkpoint_ns", ""))

    @property
    def has_memory(self) -> bool:
        """Whether the graph keeps state across turns: true for the root and subgraphs with ``checkpointer=True``."""
        # The namespace of any other subgraph contains the id of the calling task, as in "node:<id>".
        return ":" not in self.namespace

    def config(self, checkpoint_id: str) -> RunnableConfig:
        """Return the config that addresses a checkpoint in this thread and namespace."""
        location = {"thread_id": self.thread_id, "checkpoint_ns": self.namespace, "checkpoint_id": checkpoint_id}
        return {"configurable": location}


class TaskWrite(NamedTuple):
    """A value that a task has written to a channel, and that the next checkpoint will apply."""

    path: str
    task: str
    position: int
    channel: str
    value: Blob


@dataclass
class CheckpointRecord:
    """A serialized checkpoint with its pending writes. LangGraph may save the writes before the checkpoint itself."""

    id: str
    parent: str | None = None
    checkpoint: Blob | None = None
    """The serialized checkpoint without its channel values; None if only its writes have arrived."""
    metadata: Blob | None = None
    values: dict[str, Blob] = field(default_factory=dict)
    writes: list[TaskWrite] = field(default_factory=list)

    @classmethod
    def restored(cls, stored: Mapping[str, Any], restore: Callable[[Stored], Blob]) -> CheckpointRecord:
        """Rebuild a record from JSON data, using ``restore`` to decode each value."""
        record = cls(stored["id"], stored.get("parent"))
        if "checkpoint" in stored:
            record.checkpoint = restore(stored["checkpoint"])
            record.metadata = restore(stored["metadata"])
            record.values = {channel: restore(value) for channel, value in stored["values"].items()}
        for write in stored["writes"]:
            value = restore(write["value"])
            record.writes.append(TaskWrite(write["path"], write["task"], write["index"], write["channel"], value))
        return record

    def stored(self, store: Callable[[Blob], Stored]) -> dict[str, Any]:
        """Return the record as JSON data, using ``store`` to encode each channel value and write."""
        writes = [
            {"task": task, "path": path, "index": position, "channel": channel, "value": store(value)}
            for path, task, position, channel, value in self.writes
        ]
        stored: dict[str, Any] = {"id": self.id, "writes": writes}
        if self.checkpoint is not None and self.metadata is not None:
            stored["parent"] = self.parent
            stored["checkpoint"] = self.checkpoint.stored()
            stored["metadata"] = self.metadata.stored()
            stored["values"] = {channel: store(value) for channel, value in self.values.items()}
        return stored

    def blobs(self) -> list[Blob]:
        """Return the serialized values of the checkpoint's channels and pending writes."""
        return [*self.values.values(), *(write.value for write in self.writes)]

    def reduced_to(self, channels: Iterable[str]) -> CheckpointRecord:
        """Return a copy of the record with the values and writes of only these channels."""
        values = {channel: value for channel, value in self.values.items() if channel in channels}
        return replace(self, values=values, writes=[write for write in self.writes if write.channel in channels])


class TurnSaver(BaseCheckpointSaver[int]):
    """A LangGraph checkpointer that holds one turn's checkpoints in memory.

    Sync subgraphs call the checkpointer from other threads. Mutate its attributes in place and never reassign them:
    LangGraph's strict deserialization mode makes shallow copies of a checkpointer, and all copies must share one state.
    """

    _zmqagents_is_isolated = True  # see ``conversations/hosting/graph_threads.py``

    def __init__(self, *, serde: SerializerProtocol | None = None, memos: Memos | None = None) -> None:
        super().__init__(serde=serde)
        self.files: dict[str, Blob] = {}
        """The files attached to the conversation's messages, by content hash, so that each is stored only once."""
        self.memos = memos or Memos()
        self.exported: builtins.list[tuple[str, Blocks]] = []
        self._records: dict[ThreadNamespace, dict[str, CheckpointRecord]] = {}
        # One lock for both: a commit forgets memos, and a subgraph's start reads checkpoints, each in its own thread.
        self._lock = self.memos.lock

    # -- the conversation's state ------------------------------------------------------------------------------

    def detached(self) -> TurnSaver:
        """Return a view that shares these checkpoints and files, but writes nothing to the progress log."""
        saver = TurnSaver(serde=self.serde)
        saver.files = self.files
        saver._records = self._records
        saver._lock = self._lock
        return saver

    def clear(self) -> None:
        """Forget all checkpoints and files, after the run has ended.

        LangGraph's loop is a reference cycle, which retains its checkpointer until a full garbage collection.
        """
        with self._lock:
            self._records.clear()
            self.files.clear()
            self.exported.clear()

    def add_file(self, encoded: str) -> None:
        """Register an attached file's Base64 text, so that it is stored once however many messages contain it."""
        blob = Blob.of_file(encoded)
        self.files[blob.key] = blob

    def restore(self, thread_id: str, state: Mapping[str, Any], exported: ExportedLists = ()) -> None:
        """Load the checkpoints, files and memos of a stored state, replacing checkpoints in the same namespaces.

        A list that an earlier turn has ``exported`` needn't be decoded, if the state still has its text.
        """

        def restore(stored: Stored) -> Blob:
            blocks = next((blocks for text, blocks in exported if text == stored), None)
            return Blob.restored(stored, self.files) if blocks is None else Blob(KIND, content_of(blocks))

        self.memos.restore(state.get("memos", {}))
        for key, encoded in state.get("files", {}).items():
            self.files[key] = Blob.of_file(encoded, key)
        for namespace, stored in state.get("checkpoints", {}).items():
            records = [CheckpointRecord.restored(record, restore) for record in stored]
            self._records[ThreadNamespace(thread_id, namespace)] = {record.id: record for record in records}

    def long_lists(self, thread_id: str) -> LongLists:
        """Return the long lists in the graph's latest state, for the next turn to ``reuse``."""
        return {key: blob.blocks for key, blob in self._lasting_values(thread_id) if blob.blocks}

    def reuse(self, thread_id: str, long_lists: LongLists) -> None:
        """Attach cached lists to the restored checkpoints, so that they needn't be deserialized again."""
        for key, blob in self._lasting_values(thread_id):
            blob.spare_blocks = long_lists.get(key, ())

    def _lasting_values(self, thread_id: str) -> Iterator[tuple[tuple[str, str], Blob]]:
        for thread_namespace in self.thread_namespaces(thread_id):
            if thread_namespace.has_memory and (latest := self.latest(thread_namespace)) is not None:
                yield from (((thread_namespace.namespace, channel), blob) for channel, blob in latest.values.items())

    def thread_namespaces(self, thread_id: str) -> builtins.list[ThreadNamespace]:
        """Return a ``ThreadNamespace`` for each graph or subgraph that has checkpoints under ``thread_id``."""
        return [thread_namespace for thread_namespace in list(self._records) if thread_namespace.thread_id == thread_id]

    def state_of(self, thread_namespaces: Iterable[ThreadNamespace]) -> dict[str, Any]:
        """Export the latest checkpoints of the given graphs and subgraphs as JSON data, for a later turn to resume."""
        used: dict[str, None] = {}

        def store(blob: Blob) -> Stored:
            stored = blob.stored(self.files.values())
            used.update(dict.fromkeys(keys_in(stored)))
            if blob.blocks and isinstance(stored, str):  # unlike a list of pieces, it can't be changed in place
                self.exported.append((stored, blob.blocks))
            return stored

        snapshot = {
            thread_namespace.namespace: [record.stored(store) for record in self.needed(thread_namespace)]
            for thread_namespace in thread_namespaces
        }
        files = {key: self.files[key].value for key in used}
        optional = {"files": files, "memos": self.memos.stored()}
        return {"checkpoints": snapshot, **{name: value for name, value in optional.items() if value}}

    def interrupts(self) -> Iterator[tuple[str, Interrupt]]:
        """Yield a (task id, interrupt) pair for each interrupt in the latest checkpoints."""
        for latest in filter(None, map(self.latest, list(self._records))):
            for write in latest.writes:
                if write.channel == internals.INTERRUPT:
                    found = self.loaded(write.value)
                    yield from (
                        (write.task, interrupt) for interrupt in (found if isinstance(found, list | tuple) else [found])
                    )

    def latest(self, thread_namespace: ThreadNamespace) -> CheckpointRecord | None:
        """Return the most recently added checkpoint of a graph or subgraph, or None if it has none."""
        # Use insertion order. Checkpoint ids are timestamps, and the clock of the previous turn's host may be ahead.
        with self._lock:
            return next(
                (record for record in reversed(self._records.get(thread_namespace, {}).values()) if record.checkpoint),
                None,
            )

    def needed(self, thread_namespace: ThreadNamespace) -> builtins.list[CheckpointRecord]:
        """Return a graph's latest checkpoint, preceded by any that a ``DeltaChannel`` needs, oldest first."""
        if (latest := self.latest(thread_namespace)) is None:
            return []
        versioned = self.loaded(latest.checkpoint)["channel_versions"].keys()
        missing = (versioned & self.loaded(latest.metadata).get(internals.DELTA_CHANNELS, ())) - latest.values.keys()
        needed, ancestor = [latest], latest
        while missing and (parent := self._records[thread_namespace].get(ancestor.parent or "")) is not None:
            ancestor = parent.reduced_to(missing)
            if ancestor.values or ancestor.writes:
                needed[-1] = replace(needed[-1], parent=ancestor.id)
                needed.append(ancestor)
            missing -= ancestor.values.keys()
        return needed[::-1]

    def loaded(self, blob: Blob | None) -> Any:
        """Deserialize a blob with this checkpointer's serializer; return None for None."""
        return None if blob is None else blob.load(self.serde)

    def replace_values(self, record: CheckpointRecord, removed: Iterable[str], added: Mapping[str, Any]) -> None:
        """Remove and add channel values in a checkpoint, in place."""
        checkpoint, gone = self.loaded(record.checkpoint), set(removed) - added.keys()
        # New channels get a version, because LangGraph saves only the channels that have one.
        versions = dict.fromkeys(added, 1) | checkpoint["channel_versions"]
        checkpoint["channel_versions"] = {name: version for name, version in versions.items() if name not in gone}
        record.checkpoint = Blob.of(checkpoint, self.serde)
        record.values = {name: value for name, value in record.values.items() if name not in gone}
        record.values |= {name: Blob.of(value, self.serde) for name, value in added.items()}

    # -- LangGraph's interface ---------------------------------------------------------------------------------

    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        """Return the checkpoint that ``config`` names, by default the latest, or None if it doesn't exist."""
        thread_namespace, checkpoint_id = ThreadNamespace.of(config), config["configurable"].get("checkpoint_id")
        record = (
            self._records.get(thread_namespace, {}).get(checkpoint_id)
            if checkpoint_id
            else self.latest(thread_namespace)
        )
        return None if record is None or record.checkpoint is None else self._tuple(thread_namespace, record)

    def _tuple(self, thread_namespace: ThreadNamespace, record: CheckpointRecord) -> CheckpointTuple:
        with self._lock:
            values = {channel: blob.load_channel(self.serde) for channel, blob in record.values.items()}
        writes = sorted(record.writes, key=lambda write: (write.path, write.task, write.position))
        return CheckpointTuple(
            thread_namespace.config(record.id),
            self.loaded(record.checkpoint) | {"channel_values": values},
            self.loaded(record.metadata),
            thread_namespace.config(record.parent) if record.parent else None,
            [(write.task, write.channel, self.loaded(write.value)) for write in writes],
        )

    def list(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,  # noqa: A002
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> Iterator[CheckpointTuple]:
        """Iterate over the matching checkpoints, newest first."""
        given = config["configurable"] if config else {}
        # Iterate over copies, since a sync subgraph may add checkpoints from another thread.
        found = [
            self._tuple(thread_namespace, record)
            for thread_namespace, records in list(self._records.items())
            if given.get("thread_id") in (None, thread_namespace.thread_id)
            if given.get("checkpoint_ns") in (None, thread_namespace.namespace)
            for record in list(records.values())[::-1]
            if record.checkpoint is not None and given.get("checkpoint_id") in (None, record.id)
            if before is None or record.id < before["configurable"]["checkpoint_id"]
        ]
        wanted = (filter or {}).items()
        return islice(
            (saved for saved in found if all(saved.metadata.get(key) == value for key, value in wanted)), limit
        )

    def put(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        """Store a checkpoint with the values of all its channels, and return the config that addresses it."""
        parent_id = config["configurable"].get("checkpoint_id")
        parent = self._records.get(ThreadNamespace.of(config), {}).get(parent_id)
        earlier = {} if parent is None else parent.values

        def serialize(channel: str, value: Any) -> Blob:
            old = earlier.get(channel)
            # A node may have mutated a value in place, which gives the channel no new version. But none has run yet
            # when the input is stored, so a long list is as it was loaded.
            if old is not None and old.blocks and metadata.get("source") == "input" and channel not in new_versions:
                return Blob(old.kind, old.content, blocks=old.blocks)
            return Blob.of_channel(value, self.serde, old)

        record = CheckpointRecord(
            checkpoint["id"],
            parent_id,
            Blob.of({**checkpoint, "channel_values": {}}, self.serde),
            Blob.of(get_checkpoint_metadata(config, metadata), self.serde),
            {channel: serialize(channel, value) for channel, value in checkpoint["channel_values"].items()},
        )
        with self._lock:
            self._put_record(ThreadNamespace.of(config), record)
        return ThreadNamespace.of(config).config(record.id)

    def put_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        """Store a task's writes."""
        added = [
            TaskWrite(task_path, task_id, WRITES_IDX_MAP.get(channel, position), channel, Blob.of(value, self.serde))
            for position, (channel, value) in enumerate(writes)
        ]
        with self._lock:
            self._put_record(
                ThreadNamespace.of(config), CheckpointRecord(config["configurable"]["checkpoint_id"], writes=added)
            )

    def _put_record(self, thread_namespace: ThreadNamespace, added: CheckpointRecord) -> None:
        """Add a checkpoint or its pending writes, keeping its earlier writes.

        If a task repeats a write, the first value wins, except on special channels such as errors and interrupts.
        """
        records = self._records.setdefault(thread_namespace, {})
        known = records.get(added.id, CheckpointRecord(added.id))
        writes = {(write.task, write.position): write for write in known.writes}
        for write in added.writes:
            if write.position < 0 or (write.task, write.position) not in writes:
                writes[write.task, write.position] = write
        records[added.id] = replace(known if added.checkpoint is None else added, writes=list(writes.values()))

    def delete_thread(self, thread_id: str) -> None:
        """Delete all checkpoints of a thread."""
        for thread_namespace in self.thread_namespaces(thread_id):
            del self._records[thread_namespace]

    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        """Return the checkpoint that ``config`` names, by default the latest, or None if it doesn't exist."""
        return self.get_tuple(config)

    async def alist(self, config: RunnableConfig | None, **options: Any) -> AsyncIterator[CheckpointTuple]:
        """Iterate over the matching checkpoints, newest first."""
        for found in self.list(config, **options):
            yield found

    async def aput(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        """Store a checkpoint, and return the config that addresses it."""
        return self.put(config, checkpoint, metadata, new_versions)

    async def aput_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        """Store a task's writes."""
        self.put_writes(config, writes, task_id, task_path)

    async def adelete_thread(self, thread_id: str) -> None:
        """Delete all checkpoints of a thread."""
        self.delete_thread(thread_id)
