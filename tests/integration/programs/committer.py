"""Commits to a store as fast as it can, and journals each confirmed commit."""

from __future__ import annotations

import asyncio
import os

from tests.integration.programs.reporting import SETTINGS, Commands, report
from zmqagents.state import Change, Store, open_store


async def count(store: Store, key: str, journal: int) -> None:
    """Commit the numbers from 1 upwards to a row."""
    [row] = await store.claim([key])
    for number in range(1, SETTINGS["until"] + 1):
        change = Change(key, row.version, b"%d" % number, {f"m{number}": b"done"})
        assert await store.commit([change]) == [True]
        os.write(journal, f"{key} {number}\n".encode())
        if number == SETTINGS["report_at"]:
            report("counted", key=key)


async def main() -> None:
    Commands()
    store = open_store(SETTINGS["url"])
    journal = os.open(SETTINGS["journal"], os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    await asyncio.gather(*(count(store, key, journal) for key in SETTINGS["keys"]))
    await store.close()


asyncio.run(main())
