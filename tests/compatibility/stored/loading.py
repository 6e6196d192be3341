"""Restores a capture, and sets the clocks to shortly after it."""

import time
from contextlib import asynccontextmanager

from tests.compatibility.stored import captures, dumps
from tests.compatibility.stored.clock import set_back
from tests.compatibility.stored.scene import Scene

DOWNTIME_S = 60
"""Between the crash and the upgrade: its leases have ended, and the outcomes of its calls are still kept."""


def empty_store(request, kind):
    """The URL of an empty store for that kind of capture. ``request`` is pytest's fixture."""
    if kind == "redis":
        return request.getfixturevalue("redis_server").fresh_url()
    if kind == "postgresql":
        return dumps.new_database(request.getfixturevalue("postgresql_server"))
    return f"sqlite://{request.getfixturevalue('tmp_path')}/state.db"


@asynccontextmanager
async def restored(release, scenario, kind, url, folder):
    """Fill the empty store, and give the scene for ``finish``. ``kind`` is an engine, or "export"."""
    capture = captures.read(captures.path_of(release, scenario, "sqlite" if kind == "export" else kind))
    behind_s = int(time.time()) - capture.captured_s - DOWNTIME_S
    scene = Scene("finish", release, url, capture.cluster, folder, is_imported=kind == "export", behind_s=behind_s)
    folder.mkdir()
    for name, text in capture.files.items():
        (folder / name).write_text(text, encoding="utf-8")
    if kind == "export":
        await scene.command("state", "import", "-", text="\n".join(capture.export))
    elif kind != "files":
        dumps.RESTORE[kind](capture.dump, url, behind_s)
    with set_back(behind_s):
        yield scene
