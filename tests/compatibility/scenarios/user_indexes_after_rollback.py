"""Listings and quotas have what a rollback has changed. Releases before 0.5.0 store no summaries and no tallies."""

from tests.compatibility.chats import http_client
from tests.compatibility.stored.dumps import lines_of_sqlite
from tests.integration.conversations.plain import PlainAdapter, PlainAgent
from zmqagents.conversations import Conversation, host
from zmqagents.http import user_key

PREPARED_BY = "0.13.0"
RELEASES = ("0.3.0", "0.4.0")
ROLLS_BACK = False

EXPECTED = [("created", "In between"), ("changed", "changed"), ("large", "large"), ("unchanged", "unchanged")]


async def start(scene):
    runtime = scene.runtime()
    await host(runtime, PlainAgent(name="notes"), adapter=PlainAdapter)
    await runtime.start()
    return runtime


def chat_of(runtime, name):
    return Conversation(runtime, "notes", user_key("ann", name))


async def prepare(scene):
    from tests.integration.http.indexes import backfilled
    from zmqagents.runtime.durable.hosts import backfill

    backfill.STARTUP_S = 0
    runtime = await start(scene)
    await backfilled(runtime, "notes")
    for name in ("changed", "large", "deleted", "expired", "unchanged"):
        await chat_of(runtime, name).send(name)
    await runtime.stop()


async def begin(scene):
    runtime = await start(scene)
    await chat_of(runtime, "deleted").delete()
    await chat_of(runtime, "large").send("x" * 50_000)  # its first chunks displace all else under the row's prefix
    await chat_of(runtime, "changed").send("Again")
    await chat_of(runtime, "created").send("In between")
    await runtime.submit("Hello", await chat_of(runtime, "later").agent_id(), in_s=3_600)
    if scene.is_from_before("0.5.0"):
        await empty_row(scene, f"notes/{user_key('ann', 'expired')}")
    else:
        await chat_of(runtime, "expired").delete()


async def empty_row(scene, key):
    """As the expiry of those releases does."""
    from zmqagents.state import Change, open_store

    store = open_store(scene.url)
    [row] = await store.claim([key])
    await store.commit([Change(row.key, row.version, b"")])


async def finish(scene):
    from tests.integration.http.indexes import all_listed, backfilled

    runtime = await start(scene)

    async def check():
        async with http_client(runtime, "notes", "ann", max_turns_per_user=1) as client:
            assert await all_listed(client, "notes", limit=3) == EXPECTED
            assert (await client.put("/conversations/notes/new/turns/m1", json={"text": "Hi"})).status_code == 429

    await check()
    await backfilled(runtime, "notes")
    await check()
    lines = lines_of_sqlite(scene.url)
    assert not [line for line in lines if "deleted" in line or ("expired" in line and "summary/" in line)]
