"""An open page, which reloads after each event."""

import asyncio
import contextlib

from tests.integration.http.servers import stream
from tests.support.clusters import eventually, within
from tests.support.internals import lifecycle_of
from zmqagents.runtime.inspection.summaries import STATE_VERSIONS


class Page:
    def __init__(self):
        self.shown = []
        """The document that each reload has read."""
        self.changes = 0
        """The number of events so far, including those whose reload has yet to end."""

    async def follow(self, client, path, events, options):
        async for event in events:
            assert (event.name, event.data) == ("changed", {})
            self.changes += 1
            self.shown.append((await client.get(path, **options)).raise_for_status().json())

    async def shows(self, condition):
        await eventually(lambda: self.shown and condition(self.shown[-1]))

    async def shows_turns(self, count):
        await self.shows(lambda document: len(document["history"]) == 2 * count)


@contextlib.asynccontextmanager
async def open_page(client, path="/conversations/support/c", **options):
    page = Page()
    async with stream(client, f"{path}/events", **options) as events:
        following = asyncio.create_task(page.follow(client, path, events, options))
        try:
            await page.shows(bool)
            yield page
        finally:
            while not following.done():  # httpx may swallow a cancellation
                following.cancel()
                await asyncio.wait([following], timeout=0.1)
            with contextlib.suppress(asyncio.CancelledError):
                await following


async def polls(worker, count=5):
    """Wait for so many reads of versions at the worker, and return the number of conversations in each."""
    operations = lifecycle_of(worker).running.operations
    handler, sizes = operations.handlers[STATE_VERSIONS.code], []

    async def counted(agents):
        sizes.append(len(agents))
        return await handler.perform(agents)

    operations.serve([STATE_VERSIONS.served_by(counted)])
    try:
        await within(eventually(lambda: len(sizes) >= count))
    finally:
        operations.serve([handler])
    return sizes[:count]
