import contextlib
import sqlite3

import httpx
import pytest

from tests.integration.http import shop
from tests.integration.http.servers import SERVED, bearer_is_user, running
from tests.support.timeouts import DEADLINE_S
from zmqagents.http import create_app
from zmqagents.state.clock import StoreClock


@pytest.fixture
def stored(tmp_path, worker):
    """Returns the rows of the store that mention a text."""

    def rows(text):
        with contextlib.closing(sqlite3.connect(tmp_path / "state.db")) as database:
            tables = [name for [name] in database.execute("SELECT name FROM sqlite_master WHERE type = 'table'")]
            return [row for name in tables for row in database.execute(f"SELECT * FROM {name}") if text in repr(row)]

    return rows


@pytest.fixture
def pass_a_day(monkeypatch):
    """Advances the stores' clocks. Request it before `worker`, so that unused agents expire promptly."""
    monkeypatch.setattr("zmqagents.runtime.durable.housekeeping.MAX_AGENT_EXPIRY_S", 0.02)
    now_us, days = StoreClock.now_us, []
    monkeypatch.setattr(StoreClock, "now_us", lambda clock: now_us(clock) + sum(days) * 86_400 * 10**6)
    return lambda: days.append(1)


@pytest.fixture
def gate(tmp_path):
    """The turn "wait {gate}" runs until this file exists."""
    return tmp_path / "gate"


@pytest.fixture
async def worker(cluster, store):
    runtime = await cluster.host(state=store, drain_timeout_s=0.1)
    await shop.setup(runtime)
    return runtime


@pytest.fixture
async def serve(cluster, worker):
    """Starts a server, whose runtime has neither classes nor a store, and returns Ann's client."""
    async with contextlib.AsyncExitStack() as stack:

        async def start(runtime=None, *, wrap=lambda app: app, **options):
            runtime = runtime or await cluster.host()
            await runtime.wait_for_agents("private")
            login = {} if options.get("no_login") else {"authenticate": bearer_is_user}
            app = create_app(runtime, **{**SERVED, **login, **options})
            url = await stack.enter_async_context(running(wrap(app)))
            client = httpx.AsyncClient(
                base_url=url, headers={"authorization": "Bearer ann"}, timeout=DEADLINE_S, trust_env=False, verify=False
            )
            return await stack.enter_async_context(client)

        yield start


@pytest.fixture
async def client(serve):
    return await serve()
