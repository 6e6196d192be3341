"""Maps the paths that the default store has seen to projects, one of which may own it."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from zmqagents.folder import Folder, is_same
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.reads import ALL, INTERNAL
from zmqagents.state.records import ABSENT, StoredRecord, Write

OWNER = f"{INTERNAL}folder"  # the key and queue of a Place
PATHS = f"{INTERNAL}path/"  # the queue of the other Places; with a path's id, the key


class Place(NamedTuple):
    """A path that the store has seen, and its project."""

    project: str
    path: str

    @classmethod
    def of(cls, record: StoredRecord) -> Place:
        """Return the place that a record holds."""
        project, _, path = os.fsdecode(record.header).partition(" ")
        return cls(project, path)

    def insertion(self, key: str, queue: str) -> Write:
        """Return the write that stores it, unless the key exists."""
        return Write(key, ABSENT, StoredRecord(key, 1, queue, 0, os.fsencode(f"{self.project} {self.path}"), b""))


def projects_of(folder: Folder, places: Sequence[Place], owner: Place | None) -> set[str]:
    """Return the folder's projects. It has two if it was used apart from the link that leads to it now."""
    projects = {place.project for place in places if place.path in folder.paths}
    if owner is not None and owner.project not in projects:
        # A process without PWD doesn't know the link in which it was started, but the store may.
        paths = (place.path for place in places if place.project == owner.project)
        if any(is_same(Path(path), Path(folder.paths[0])) for path in paths):
            projects.add(owner.project)
    return projects


async def refusal_for_commands(store: GroupCommit, folder: Folder) -> str | None:
    """Return why a command in this folder may not use the default store; None if it may. This writes nothing."""
    [record] = await store.get_records([OWNER])
    if record is None:
        return None
    owner = Place.of(record)
    places = [Place.of(record) for record in await store.queued_records(PATHS, (-1, ""), ALL)]
    if owner.project in projects_of(folder, places, owner):
        return None
    return (
        f"the default store belongs to the unnamed cluster in {owner.path}. Run the command there, name your cluster"
        f" with --cluster, or pass --state {store.name}"
    )
