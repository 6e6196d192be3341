"""The states and reminders that any release stored or exported open in full."""

import asyncio
from datetime import datetime, timezone

import pytest
from autogen_core import AgentId

from tests.compatibility import shop
from tests.compatibility.releases import run_python
from tests.compatibility.shop import ANN, BOB, DETAILS, WEEK_S, Cart, Item
from tests.support.clusters import within
from tests.support.commands import run
from tests.support.databases import RedisServer, running

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def stores(earlier, tmp_path_factory, postgresql_server):
    """URLs of stores that the release has filled."""
    folder = tmp_path_factory.mktemp("stores")
    urls = {name: f"sqlite://{folder}/{name}.db" for name in ("sqlite", "exported")}
    with running(RedisServer()) as redis_server:  # the shared one is emptied by each test that uses it
        urls |= {"redis": redis_server.url, "postgresql": postgresql_server.fresh_url()}
        run_python(earlier, shop.__file__, *urls.values())
        yield urls


async def open_shop(cluster, url):
    runtime = cluster.make(state=url)
    for agent_type in ("cart", "closed"):
        await Cart.register(runtime, agent_type, Cart)
    await within(runtime.start())
    return runtime


async def first_items(runtime, agent):
    while not (items := (await runtime.agent_save_state(agent))["items"]):  # noqa: ASYNC110
        await asyncio.sleep(0.02)
    return items


async def assert_states_and_reminders(runtime):
    assert await runtime.agent_save_state(ANN) == {"items": ["tea", "milk"], "details": DETAILS}
    assert await runtime.agent_save_state(BOB) == {"items": ["x" * 100_000]}
    [weekly] = await runtime.reminders(ANN)
    assert (weekly.name, weekly.every_s, weekly.message_type) == ("weekly", WEEK_S, "Item")
    assert (weekly.due - datetime.now(timezone.utc)).days == 6
    assert await within(first_items(runtime, AgentId("closed", "eve"))) == ["overdue"]


@pytest.mark.parametrize("kind", ["sqlite", "redis", "postgresql"])
async def test_store_opens_with_its_states_reminders_and_outcomes(cluster, stores, kind):
    runtime = await open_shop(cluster, stores[kind])
    await assert_states_and_reminders(runtime)
    assert await runtime.send_message(Item("tea"), ANN, message_id="order-1") == 1
    assert await runtime.send_message(Item("jam"), ANN) == 3


async def test_export_is_imported_with_its_states_and_reminders(cluster, stores, earlier, tmp_path):
    export = run_python(earlier, "-m", "zmqagents", "state", "export", "--state", stores["exported"])
    url = f"sqlite://{tmp_path}/imported.db"
    done = await run("state", "import", "-", "--state", url, text=export)
    assert done.status == 0, done.stderr
    await assert_states_and_reminders(await open_shop(cluster, url))
