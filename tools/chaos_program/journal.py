"""What happened, in files outside the cluster: a line of JSON for each fact, written before anything follows from it.

A line is one ``write`` to the kernel, so a process that is killed leaves whole lines. Times are those of the machine's
monotonic clock, which all processes share.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, TypeAlias

Entry: TypeAlias = dict[str, Any]


class Journal:
    """The file of one life of one process, ``NAME.jsonl``."""

    def __init__(self, folder: str, name: str) -> None:
        self.name = name
        path = Path(folder) / f"{name}.jsonl"
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND, 0o644)

    def write(self, what: str, **facts: Any) -> None:
        """Add a line."""
        os.write(self._file, json.dumps({"at": time.monotonic(), "what": what, **facts}).encode() + b"\n")


def read(folder: Path) -> Iterator[Entry]:
    """All entries of all processes, in the order in which they were written; ``by`` names the process's life."""
    texts = {path.stem: path.read_text(encoding="ascii") for path in folder.glob("*.jsonl")}
    # A process that is still running may be in the middle of its last line.
    entries = [{"by": name, **json.loads(line)} for name, text in texts.items() for line in text.split("\n")[:-1]]
    yield from sorted(entries, key=lambda entry: entry["at"])
