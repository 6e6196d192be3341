"""The checkpointer of one turn: it starts from the conversation's state, and yields the next one."""

from __future__ import annotations

import base64
import builtins
import threading
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, TypeAlias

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

Record: TypeAlias = dict[str, Any]
"""A checkpoint as JSON data: ``checkpoint``, ``metadata``, ``parent``, ``values`` by channel, and ``writes``. It is
replaced, never changed, since it may belong to the conversation's state."""
Namespaces: TypeAlias = dict[str, dict[str, Record]]
"""The records of a thread, by the namespace of a graph or subgraph, and then by id, oldest first."""


class TurnSaver(BaseCheckpointSaver[int]):
    """Holds checkpoints in memory, in their stored form. Subgraphs in sync nodes call it from other threads."""

    def __init__(self, *, serde: SerializerProtocol | None = None) -> None:
        super().__init__(serde=serde)
        self._threads: dict[str, Namespaces] = {}
        self._lock = threading.Lock()

    def dump(self, value: Any) -> str:
        """Serialize a value of the graph."""
        kind, content = self.serde.dumps_typed(value)
        return f"{kind}:{base64.b64encode(content).decode()}"

    def load(self, text: str) -> Any:
        """The inverse of ``dump``."""
        kind, _, content = text.rpartition(":")
        return self.serde.loads_typed((kind, base64.b64decode(content)))

    def restore(self, thread_id: str, snapshot: Mapping[str, Sequence[Record]]) -> None:
        """Replace the namespaces that are in a snapshot."""
        thread = self._threads.setdefault(thread_id, {})
        thread.update({name: {record["id"]: record for record in records} for name, records in snapshot.items()})

    def namespaces(self, thread_id: str) -> builtins.list[str]:
        """The root's is empty. That of a subgraph contains a task's id, unless it has ``checkpointer=True``."""
        return list(self._threads.get(thread_id, ()))

    def snapshot(self, thread_id: str, namespaces: Sequence[str]) -> dict[str, builtins.list[Record]]:
        """What is needed to continue from the latest checkpoints of these namespaces."""
        return {name: self._pruned(self._threads[thread_id][name]) for name in namespaces}

    def _pruned(self, records: dict[str, Record]) -> builtins.list[Record]:
        """A ``DeltaChannel`` consists of its writes in all ancestors, back to one that has its value."""
        if (latest := _latest(records)) is None:
            return []
        deltas = self.load(latest["metadata"]).get("counters_since_delta_snapshot", ())
        missing = (self.load(latest["checkpoint"])["channel_versions"].keys() & deltas) - latest["values"].keys()
        needed = [latest]
        while missing and (parent := records.get(needed[-1]["parent"])) is not None:
            values = {channel: value for channel, value in parent["values"].items() if channel in missing}
            writes = [write for write in parent["writes"] if write["channel"] in missing]
            needed.append({**parent, "values": values, "writes": writes})
            missing -= values.keys()
        return needed[::-1]

    def with_values(self, record: Record, removed: Iterable[str], added: Mapping[str, Any]) -> Record:
        """A record with other values. LangGraph saves only the channels that have a version."""
        checkpoint, gone = self.load(record["checkpoint"]), set(removed) - added.keys()
        versions = dict.fromkeys(added, 1) | checkpoint["channel_versions"]
        checkpoint["channel_versions"] = {name: version for name, version in versions.items() if name not in gone}
        values = {name: value for name, value in record["values"].items() if name not in gone}
        values |= {name: self.dump(value) for name, value in added.items()}
        return {**record, "checkpoint": self.dump(checkpoint), "values": values}

    def _records(self, config: RunnableConfig) -> dict[str, Record]:
        given = config["configurable"]
        return self._threads.setdefault(given["thread_id"], {}).setdefault(given.get("checkpoint_ns", ""), {})

    def _tuple(self, thread_id: str, namespace: str, record: Record) -> CheckpointTuple:
        values = {channel: self.load(value) for channel, value in record["values"].items()}
        writes = sorted(record["writes"], key=lambda write: (write["path"], write["task"], write["index"]))
        return CheckpointTuple(
            _config(thread_id, namespace, record["id"]),
            self.load(record["checkpoint"]) | {"channel_values": values},
            self.load(record["metadata"]),
            _config(thread_id, namespace, record["parent"]) if record["parent"] else None,
            [(write["task"], write["channel"], self.load(write["value"])) for write in writes],
        )

    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        """Return the checkpoint with the given id, or else the latest."""
        given, records = config["configurable"], self._records(config)
        record = records.get(given["checkpoint_id"]) if given.get("checkpoint_id") else _latest(records)
        if record is None or "checkpoint" not in record:
            return None
        return self._tuple(given["thread_id"], given.get("checkpoint_ns", ""), record)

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
        found = [
            self._tuple(thread_id, namespace, record)
            for thread_id, thread in list(self._threads.items())
            for namespace, records in list(thread.items())
            if given.get("thread_id") in (None, thread_id) and given.get("checkpoint_ns") in (None, namespace)
            for record in list(records.values())[::-1]
            if "checkpoint" in record and given.get("checkpoint_id") in (None, record["id"])
            if before is None or record["id"] < before["configurable"]["checkpoint_id"]
        ]
        wanted = (filter or {}).items()
        return islice((one for one in found if all(one.metadata.get(key) == value for key, value in wanted)), limit)

    def put(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,  # noqa: ARG002
    ) -> RunnableConfig:
        """Store a checkpoint."""
        given, records = config["configurable"], self._records(config)
        record = {
            "id": checkpoint["id"],
            "parent": given.get("checkpoint_id"),
            "checkpoint": self.dump({**checkpoint, "channel_values": {}}),
            "metadata": self.dump(get_checkpoint_metadata(config, metadata)),
            "values": {channel: self.dump(value) for channel, value in checkpoint["channel_values"].items()},
        }
        with self._lock:
            records[checkpoint["id"]] = {"writes": [], **records.get(checkpoint["id"], {}), **record}
        return _config(given["thread_id"], given.get("checkpoint_ns", ""), checkpoint["id"])

    def put_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        """Store a task's writes, possibly before their checkpoint. Only errors and interrupts are overwritten."""
        records, checkpoint_id = self._records(config), config["configurable"]["checkpoint_id"]
        added: builtins.list[Record] = [
            {"task": task_id, "path": task_path, "index": WRITES_IDX_MAP.get(channel, index), "channel": channel}
            | {"value": self.dump(value)}
            for index, (channel, value) in enumerate(writes)
        ]
        with self._lock:
            record = records.get(checkpoint_id, {"writes": []})
            known = {(write["task"], write["index"]): write for write in record["writes"]}
            for write in added:
                if write["index"] < 0 or (task_id, write["index"]) not in known:
                    known[task_id, write["index"]] = write
            records[checkpoint_id] = {**record, "writes": list(known.values())}

    def delete_thread(self, thread_id: str) -> None:
        """Delete all checkpoints of a thread."""
        self._threads.pop(thread_id, None)

    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        """See ``get_tuple``."""
        return self.get_tuple(config)

    async def alist(self, config: RunnableConfig | None, **options: Any) -> AsyncIterator[CheckpointTuple]:
        """See ``list``."""
        for found in self.list(config, **options):
            yield found

    async def aput(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        """See ``put``."""
        return self.put(config, checkpoint, metadata, new_versions)

    async def aput_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        """See ``put_writes``."""
        self.put_writes(config, writes, task_id, task_path)

    async def adelete_thread(self, thread_id: str) -> None:
        """See ``delete_thread``."""
        self.delete_thread(thread_id)


def _latest(records: dict[str, Record]) -> Record | None:
    """By position. Ids are timestamps, and the previous turn may have run on a host whose clock is ahead."""
    return next((record for record in list(records.values())[::-1] if "checkpoint" in record), None)


def _config(thread_id: str, namespace: str, checkpoint_id: str) -> RunnableConfig:
    return {"configurable": {"thread_id": thread_id, "checkpoint_ns": namespace, "checkpoint_id": checkpoint_id}}
