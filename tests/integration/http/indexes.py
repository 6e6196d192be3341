"""Helpers for the indexes behind listings and quotas."""

import asyncio

from tests.support.clusters import within
from tests.support.internals import lifecycle_of
from zmqagents.http import user_key
from zmqagents.runtime.inspection.summaries import STORED_BYTES, BytesRequest


async def stored_bytes(runtime, agent_type, of, *, user="ann", is_exact=True):
    """What an index says; None while it is incomplete."""
    request = BytesRequest(f"{agent_type}/{user_key(user, '')}", of, is_exact)
    # This also runs on release 0.7.0, whose `stored_bytes` has other parameters.
    return await lifecycle_of(runtime).running.summaries._ask_index(request.prefix, STORED_BYTES, request)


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
