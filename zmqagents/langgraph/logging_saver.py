"""A checkpointer that saves a turn's progress for use in a retry.

Each checkpoint goes into the turn's progress log, as its difference from the previous checkpoint. The writes of each
finished graph task go into the log too. The writes of a task that interrupts or fails are left out. Such a task
restarts from the conversation's stored state, which prevents a retry from applying a person's answer twice.

A retry resumes the graph from a checkpoint. On resuming, LangGraph does several things that are wrong for a retry, and
that zmqagents works around:

- LangGraph continues past a breakpoint. So a retry uses a checkpoint only if a task after the checkpoint has finished.
- LangGraph restarts the count for the recursion limit, and loses the values of ``UntrackedValue`` channels.
- A subgraph with ``checkpointer=True`` ignores its input, even in a new call.
- An error handler that has already finished runs again.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import ChannelVersions, Checkpoint, CheckpointMetadata, CheckpointTuple
from langgraph.checkpoint.serde.base import SerializerProtocol
from langgraph.constants import END, START
from langgraph.types import Command

from zmqagents._logging import Log
from zmqagents.langgraph import internals
from zmqagents.langgraph.blobs import Blob
from zmqagents.langgraph.recorder import Recorder
from zmqagents.langgraph.saver import CheckpointRecord, ThreadNamespace, TurnSaver
from zmqagents.langgraph_log.entries import Entry, Stored

logger = Log()

_WHOLE_OUTPUTS = frozenset([END, internals.ROOT, internals.RETURN])  # a task that writes to one returns no update


@dataclass
class _Resumption:
    """The data that a retry needs, in addition to a checkpoint, to resume a graph."""

    checkpoint_id: str
    last_step: int | None = None
    """The last superstep that the recursion limit allows. None for an earlier turn's checkpoint: the count restarts."""
    untracked: dict[str, Blob | None] = field(default_factory=dict)
    """The values of the ``UntrackedValue`` channels by name; None for one that could not be serialized."""
    untracked_writes: list[tuple[str, str, Blob | None]] = field(default_factory=list)


class SubgraphRun(NamedTuple):
    """Two states of a subgraph, each as the checkpoints that are needed to rebuild it."""

    given: list[CheckpointRecord]
    """The state just after its input; empty if that was in an earlier turn, which an ``interrupt`` has ended."""
    now: list[CheckpointRecord]


class _RecursionLimit(int):
    """A ``recursion_limit`` value that also counts the supersteps of earlier attempts.

    LangGraph computes the last allowed superstep as ``step + limit`` whenever a run starts or resumes. This class caps
    that sum at the original run's ``last_step``.
    """

    # Simply passing a lower limit would also lower the limit of subgraphs.

    last_step: int

    def __radd__(self, step: int) -> int:
        return min(step + int(self), self.last_step)


class LoggingSaver(TurnSaver):
    """A checkpointer that logs checkpoints and task results for a retry, and retains only what the next step needs."""

    def __init__(self, recorder: Recorder, *, serde: SerializerProtocol | None = None) -> None:
        super().__init__(serde=serde, memos=recorder.memos)
        self._recorder = recorder
        self._resumptions: dict[ThreadNamespace, _Resumption] = {}
        self._replayed: set[str] = set()
        """The ids of the checkpoints that were restored from earlier attempts at this turn."""
        self._unlogged: set[str] = set()
        """The ids of the checkpoints that could not be logged completely. Whatever depends on them is left out too."""
        self._last_steps: dict[ThreadNamespace, int] = {}
        self._given: dict[ThreadNamespace, list[CheckpointRecord]] = {}
        """Each subgraph's checkpoints just after it got its input."""
        self._undecided: dict[str, list[tuple[str, Any]]] = {}
        """The (task id, update) pairs that may write to ``UntrackedValue`` channels, by checkpoint id.

        Checkpoints omit such writes, so they are logged once the next checkpoint reveals which channels are untracked.
        """

    # -- replaying ---------------------------------------------------------------------------------------------

    def replay(self, entries: Sequence[Entry]) -> None:
        """Restore the checkpoints and task writes of earlier attempts. ``entries`` must have passed ``in_force``."""
        for records in self._records.values():
            for record in records.values():
                _assign_keys(record)
        for entry in entries:
            self.replay_entry(entry)

    def replay_entry(self, entry: Entry) -> None:
        """Restore one more entry, after ``replay``."""
        if "record" not in entry:
            return
        thread_namespace, stored = ThreadNamespace(*entry["place"]), entry["record"]
        sources = self._sources(thread_namespace, stored.get("parent") or stored["id"], entry["enclosing"])
        known = {blob.key: blob for blob in sources}

        def restore(value: Stored) -> Blob:
            blob = Blob.restored(value, known)
            blob.note_logged(value, known)
            return blob

        record = CheckpointRecord.restored(stored, restore)
        _assign_keys(record)
        super()._put_record(thread_namespace, record)
        self._prune(thread_namespace, record)
        earlier = self._resumptions.setdefault(thread_namespace, _Resumption(record.id))
        if record.checkpoint is None:
            for channel, value in entry["untracked"].items():
                blob = None if value is None else Blob.restored(value, {})
                earlier.untracked_writes.append((entry["task_id"], channel, blob))
            self._drop_subgraphs(thread_namespace, entry["task_id"])
            return
        self._replayed.add(record.id)
        untracked = earlier.untracked | {channel: blob for _, channel, blob in earlier.untracked_writes}
        is_new_run = self.loaded(record.metadata)["source"] == "input"
        self._resumptions[thread_namespace] = _Resumption(
            record.id, entry["last_step"], {} if is_new_run else untracked
        )

    def has_progress(self, thread_namespace: ThreadNamespace) -> bool:
        """Return whether a graph's latest checkpoint was restored from an earlier attempt at this turn."""
        latest = self.latest(thread_namespace)
        return latest is not None and latest.id in self._replayed

    def unfinished_subgraphs(self, thread_id: str) -> list[SubgraphRun]:
        """Return the subgraphs that unfinished tasks have called, except those that have yet to read their input."""
        found = []
        for thread_namespace in self.thread_namespaces(thread_id):
            if (
                thread_namespace.namespace
                and (latest := self.latest(thread_namespace)) is not None
                and START not in latest.values
            ):
                # The checkpoints of a subgraph with memory outlive the task that has called it.
                callers = self.loaded(latest.metadata).get("parents", {}) if thread_namespace.has_memory else {}
                if all(
                    getattr(self.latest(ThreadNamespace(thread_id, name)), "id", None) == callers[name]
                    for name in callers
                ):
                    found.append(SubgraphRun(self._given.get(thread_namespace, []), self.needed(thread_namespace)))
        return found

    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        """Return the checkpoint that ``config`` names, or the latest checkpoint if ``config`` names none.

        LangGraph also calls this method at the start of each graph run. Such a call tells the ``Recorder`` that the
        graph has started. In a retry, such a call has three more effects:

        - The result includes the ``UntrackedValue`` writes of earlier attempts.
        - The recursion limit in ``config`` is changed to count the supersteps of earlier attempts.
        - For a new subgraph call, the resume flag is removed from ``config``, or the subgraph would ignore its input.
        """
        found, given, thread_namespace = super().get_tuple(config), config["configurable"], ThreadNamespace.of(config)
        # A lookup, as by ``get_state``, starts no run.
        if given.get("checkpoint_id") or internals.RUNTIME not in given:
            return found
        if given.get(internals.DURABILITY) != "exit":
            self._recorder.graph_started(thread_namespace.namespace)
        config["recursion_limit"] = limit = int(config["recursion_limit"])
        self._last_steps[thread_namespace] = limit + (-1 if found is None else found.metadata["step"] + 1)
        if found is None:
            return None
        enclosing = _enclosing(config)
        # The checkpoint is from an earlier call of a subgraph with its own memory. A retry must not resume that call,
        # or the subgraph would ignore its new input.
        if found.metadata.get("parents", {}) != enclosing:
            if self._replayed.intersection(enclosing.values()):
                given.pop(internals.RESUMING, None)
            return found
        resumption = self._resumptions.get(thread_namespace)
        if resumption is None or resumption.checkpoint_id != found.checkpoint["id"]:
            return found
        if resumption.last_step is not None:
            config["recursion_limit"] = bounded = _RecursionLimit(limit)
            bounded.last_step = self._last_steps[thread_namespace] = resumption.last_step
        writes = [*found.pending_writes, *self._untracked_writes(resumption, found)]
        return found._replace(
            pending_writes=_with_handlers_merged(writes, self._records[thread_namespace][resumption.checkpoint_id])
        )

    def _untracked_writes(self, resumption: _Resumption, found: CheckpointTuple) -> Iterator[tuple[str, str, Any]]:
        """Yield the writes that restore a graph's ``UntrackedValue`` channels in a retry.

        Each write is (task id, channel, value). The values come from ``resumption``, because the checkpoint (``found``)
        omits those channels.
        """
        # Every channel that was written has a version, so a logged key without one is not a channel.
        versions = found.checkpoint["channel_versions"]
        settled = [(internals.NO_TASK, name, blob) for name, blob in resumption.untracked.items() if name in versions]
        for task_id, channel, blob in [*settled, *resumption.untracked_writes]:
            if channel in found.checkpoint["channel_values"]:  # a node of a plain Pregel has only returned this key
                continue
            if blob is not None:
                yield task_id, channel, self.loaded(blob)
            else:
                logger.warning(
                    "untracked-value-lost",
                    "a graph resumes without its untracked value %r, which can't be serialized",
                    channel,
                )

    # -- logging -----------------------------------------------------------------------------------------------

    def put(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        """Store a checkpoint in memory, and add the checkpoint to the turn's progress log."""
        thread_namespace = ThreadNamespace.of(config)
        with self._lock:
            result = super().put(config, checkpoint, metadata, new_versions)
            stored = self._records[thread_namespace][checkpoint["id"]]
            record = CheckpointRecord(stored.id, stored.parent, stored.checkpoint, stored.metadata, stored.values)
            self._log_undecided(config, record, new_versions)
            if (entry := self._entry_of(config, record, [record.parent])) is not None:
                self._recorder.log(entry | {"last_step": self._last_steps.get(thread_namespace)})
            self._prune(thread_namespace, record)
        return result

    def put_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        """Store a task's writes in memory, and log them if the task has finished."""
        thread_namespace, checkpoint_id = ThreadNamespace.of(config), config["configurable"]["checkpoint_id"]
        channels = {channel for channel, _ in writes}
        has_failed = internals.ERROR in channels and internals.HANDLED_ERROR not in channels
        has_output = bool(channels - {internals.INTERRUPT, internals.RESUME})
        with self._lock:
            super().put_writes(config, writes, task_id, task_path)
            # A task that has failed or only interrupted must run again. Logging its answers would apply them twice.
            must_run_again = has_failed or not has_output
            if must_run_again or task_id == internals.NO_TASK:
                self._recorder.commit(task_id, None)
                return
            stored = self._records[thread_namespace][checkpoint_id]
            own = [write for write in stored.writes if write.task == task_id and write.channel in channels]
            memories = self._memories_of(thread_namespace, task_id)
            entry = self._entry_of(config, CheckpointRecord(checkpoint_id, writes=own), [checkpoint_id, *memories])
            if entry is not None:
                untracked = _stored_values(self._dropped_by(stored, task_id, task_path, channels), self.serde)
                entry |= {"task_id": task_id, "memories": memories, "untracked": untracked}
            if (task := self._recorder.task_with(task_id)) is not None:
                task.output = None  # the task is retained until the turn ends, and may have returned a whole document
            self._recorder.commit(task_id, entry)
            self._drop_subgraphs(thread_namespace, task_id)

    def _entry_of(
        self, config: RunnableConfig, record: CheckpointRecord, needs: Iterable[str | None]
    ) -> dict[str, Any] | None:
        """Convert a checkpoint or a task's writes into a log entry.

        Returns None if a value can't be serialized, or if a checkpoint in ``needs`` or of a parent graph is unlogged.
        """
        thread_namespace, enclosing = ThreadNamespace.of(config), _enclosing(config)
        named = [*record.values.items(), *((write.channel, write.value) for write in record.writes)]
        if self._unlogged.intersection([*needs, *enclosing.values()]):
            self._unlogged.add(record.id)
            return None
        for channel, blob in named:
            if blob.error is not None:
                self._unlogged.add(record.id)
                self._recorder.report(f"the nodes after a write to {channel!r}", f"{blob.error!r:.200}")
                return None
        own = record.blobs()
        sources = [
            blob for blob in self._sources(thread_namespace, record.parent or record.id, enclosing) if blob not in own
        ]
        known = {blob.key: blob for blob in sources}

        def store(blob: Blob) -> Stored:
            stored = blob.stored(sources, with_ranges=True)
            blob.note_logged(stored, known)
            return stored

        entry = {"place": list(thread_namespace), "enclosing": enclosing, "record": record.stored(store)}
        _assign_keys(record)
        return entry

    def _sources(
        self, thread_namespace: ThreadNamespace, checkpoint_id: str, enclosing: Mapping[str, str]
    ) -> list[Blob]:
        """Return the blobs that a log entry may refer to: files, and the values of this and enclosing checkpoints."""
        # References to these values are safe, because a retry restores all of them before it reads the entry.
        blobs = list(self.files.values())
        for namespace, record_id in [(thread_namespace.namespace, checkpoint_id), *enclosing.items()]:
            if (
                record := self._records.get(ThreadNamespace(thread_namespace.thread_id, namespace), {}).get(record_id)
            ) is not None:
                blobs += record.blobs()
        return blobs

    def _memories_of(self, thread_namespace: ThreadNamespace, task_id: str) -> list[str]:
        """Return the latest checkpoint id of each of a task's subgraphs that has ``checkpointer=True``."""
        if (task := self._recorder.task_with(task_id)) is None:
            return []
        # The namespace of such a subgraph has only node names, so it would not match one with task ids.
        own = "|".join(
            [*(part.partition(":")[0] for part in thread_namespace.namespace.split("|") if part), task.node, ""]
        )
        inner = [
            other
            for other in self.thread_namespaces(thread_namespace.thread_id)
            if other.has_memory and f"{other.namespace}|".startswith(own)
        ]
        return [latest.id for latest in map(self.latest, inner) if latest is not None]

    # -- untracked values --------------------------------------------------------------------------------------

    def _dropped_by(self, record: CheckpointRecord, task_id: str, task_path: str, written: set[str]) -> dict[str, Any]:
        """Return the items of a task's output that were not ``written``, and so may belong to untracked channels.

        ``record`` is the checkpoint that the task started from. The graph's input, and any output but a dictionary,
        wait in ``_undecided`` for the next checkpoint.
        """
        task = self._recorder.task_with(task_id)
        if written & _WHOLE_OUTPUTS:
            return {}
        # The task that copies the graph's input has no callbacks, so its output is known only from the checkpoint.
        if task_path.endswith(START):
            self._undecided.setdefault(record.id, []).append((task_id, record.values.get(START)))
            return {}
        dropped: dict[str, Any] = {}
        for update in _updates_in(None if task is None else task.output):
            if isinstance(update, dict):
                dropped |= {key: value for key, value in update.items() if isinstance(key, str) and key not in written}
            else:
                self._undecided.setdefault(record.id, []).append((task_id, update))
        return dropped

    def _log_undecided(self, config: RunnableConfig, record: CheckpointRecord, changed: Iterable[str]) -> None:
        """Log the previous superstep's ``UntrackedValue`` writes, which only the new checkpoint ``record`` reveals."""
        updates = self._undecided.pop(record.parent or "", [])
        if not updates or record.parent is None:
            return
        parent = self._records[ThreadNamespace.of(config)][record.parent]
        # A channel is untracked if it has changed without a write or a value that the checkpointer has seen.
        untracked = set(changed).difference(record.values, parent.values, (write.channel for write in parent.writes))
        for task_id, update in updates if untracked else ():
            given = self.loaded(update) if isinstance(update, Blob) else update
            values = given if isinstance(given, dict) else getattr(given, "__dict__", {})
            dropped = _stored_values({key: values[key] for key in untracked if key in values}, self.serde)
            if dropped and (entry := self._entry_of(config, CheckpointRecord(parent.id), [parent.id])) is not None:
                self._recorder.log(entry | {"task_id": task_id, "memories": [], "untracked": dropped})

    # -- pruning -----------------------------------------------------------------------------------------------

    def _prune(self, thread_namespace: ThreadNamespace, record: CheckpointRecord) -> None:
        """Reduce the checkpoint before ``record`` to what a ``DeltaChannel`` needs, to free memory."""
        records = self._records[thread_namespace]
        if record.parent in records:
            if thread_namespace.namespace and START in records[record.parent].values:
                self._given[thread_namespace] = [*self.needed(thread_namespace)[:-1], record]
            deltas = self.loaded(record.metadata).get(internals.DELTA_CHANNELS, ())
            records[record.parent] = records[record.parent].reduced_to(deltas)

    def clear(self) -> None:
        """Forget all checkpoints and files, after the run has ended."""
        with self._lock:
            super().clear()
            self._given.clear()
            self._undecided.clear()  # a graph that outlives the turn would look for their checkpoints

    def _drop_subgraphs(self, thread_namespace: ThreadNamespace, task_id: str) -> None:
        for inner in self.thread_namespaces(thread_namespace.thread_id):
            if task_id in inner.namespace:
                del self._records[inner]
                self._given.pop(inner, None)


def _with_handlers_merged(writes: list[tuple[str, str, Any]], record: CheckpointRecord) -> list[tuple[str, str, Any]]:
    """Return the writes with those of each finished error handler reassigned to the task that failed.

    LangGraph then treats that task as finished, and reruns neither it nor its handler.
    """
    failed = {write.path: write.task for write in record.writes if write.channel == internals.HANDLED_ERROR}
    # A handler's path starts with its failed task's. It has finished if it has a regular write: errors and interrupts
    # have negative positions.
    owners = {
        write.task: task_id
        for path, task_id in failed.items()
        for write in record.writes
        if write.position >= 0 and write.path.startswith(f"{path}, {internals.ERROR_HANDLER}")
    }
    return [
        (owners.get(task_id, task_id), channel, value)
        for task_id, channel, value in writes
        if channel != internals.HANDLED_ERROR or task_id not in owners.values()
    ]


def _enclosing(config: RunnableConfig) -> dict[str, str]:
    """Return the checkpoint ids of a subgraph's ancestor graphs, by namespace."""
    return dict(config["configurable"].get(internals.CHECKPOINT_MAP, {}))


def _assign_keys(record: CheckpointRecord) -> None:
    """Give each value in a checkpoint a key, by which later log entries can refer to it."""
    for channel, blob in record.values.items():
        blob.key = f"{record.id} {channel}"
    for write in record.writes:
        write.value.key = f"{write.task} {write.position}"


def _stored_values(values: Mapping[str, Any], serde: SerializerProtocol) -> dict[str, Stored | None]:
    blobs = {channel: Blob.of(value, serde) for channel, value in values.items()}
    return {channel: None if blob.error else blob.stored() for channel, blob in blobs.items()}


def _updates_in(output: Any) -> Iterator[Any]:
    """Yield each state update in a node's return value, except that of a ``Command`` for another graph."""
    if isinstance(output, Command):
        if output.graph is None and output.update is not None:
            yield output.update
    elif isinstance(output, list | tuple):
        for item in output:
            yield from _updates_in(item)
    elif output is not None:
        yield output
