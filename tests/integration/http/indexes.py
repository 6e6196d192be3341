"""Helpers for the indexes behind listings and quotas."""

import asyncio

from tests.support.clusters import within
from tests.support.internals import lifecycle_of
from zmqagents.http import user_key


async def stored_bytes(runtime, agent_type, of, *, user="ann", is_exact=True):
    """What an index says; None while it is incomplete."""
    prefix = f"{agent_type}/{user_key(user, '')}"
    return await lifecycle_of(runtime).running.summaries.stored_bytes(prefix, of, is_exact=is_exact)


async def backfilled(runtime, agent_type="support"):
    """Return once both indexes of a type of conversations are in use."""

    async def poll():
        while None in [await stored_bytes(runtime, agent_type, of) for of in ("states", "jobs")]:  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    await within(poll())


async def all_listed(client, name="support", limit=10, **options):
    """The ids and titles on all pages."""
    found, params = [], {"limit": limit}
    while True:
        page = (await client.get(f"/conversations/{name}", params=params, **options)).raise_for_status().json()
        assert len(page["conversations"]) == limit or page["next"] is None
        found += [(one["id"], one["title"]) for one in page["conversations"]]
        if page["next"] is None:
            return found
        params["after"] = page["next"]
