"""Messages with sets, maps and new fields are recognized when a deployed program repeats them; see ``repeats.py``."""

import asyncio
import json
import os
import subprocess
import sys

from tests.compatibility.stored.scene import SOURCE
from tests.support.timeouts import DEADLINE_S

RELEASES = ("0.9.0", "0.10.0", "0.11.0", "0.12.0")

CLASSES = ("Tagged", "Struct", "Grown", "Both")
EFFECTS = [f"{use} {name}" for use in ("call", "replay") for name in CLASSES]
EFFECTS += ["durable Tagged", "durable Struct", "step Tagged"]


async def run_repeats(scene, start, *, hash_seed):
    """It starts afresh, since forks share their order of sets."""
    command = [
        sys.executable,
        "-m",
        "tests.compatibility.repeats",
        scene.url,
        scene.cluster,
        str(scene.behind_s),
        start,
    ]
    options = {"cwd": SOURCE, "env": os.environ | {"PYTHONHASHSEED": hash_seed}, "timeout": 3 * DEADLINE_S}
    return json.loads(await asyncio.to_thread(subprocess.check_output, command, **options))


async def begin(scene):
    before = await run_repeats(scene, "first", hash_seed="1")
    assert (before["effects"], before["requests"]) == (dict.fromkeys(EFFECTS, 1), 1)


async def finish(scene):
    has_unsorted_sets = scene.is_from_before("0.10.0")
    after = await run_repeats(scene, "second", hash_seed="1" if has_unsorted_sets else "2")
    expected = EFFECTS
    if has_unsorted_sets:  # no seed fixes the order of a Protobuf map, so nothing can repeat its hashes
        expected = [name for name in expected if "Struct" not in name]
    if scene.is_imported:  # an export has no outcomes of calls
        expected = [name for name in expected if name.startswith(("replay", "durable"))]
    assert {name: after["effects"][name] for name in expected} == dict.fromkeys(expected, 1)
    assert list(after["reminders"].values()) == [1] * len(CLASSES)
    assert after["requests"] == 0
    assert has_unsorted_sets or after["warnings"] == []
