"""Release 0.1.0 can't read states in chunks, so it is never handed one."""

import asyncio
import os
import sqlite3
import uuid
from asyncio.subprocess import PIPE
from contextlib import closing

import pytest
from autogen_core import AgentId

from tests.support.clusters import within
from tests.support.processes import FORKED
from tests.support.timeouts import DEADLINE_S
from zmqagents import ZmqAgentRuntime

pytestmark = pytest.mark.integration

HOST = """
import asyncio, sys
from autogen_core import RoutedAgent
from zmqagents import ZmqAgentRuntime

class Book(RoutedAgent):
    state = {}
    async def save_state(self): return self.state
    async def load_state(self, state): self.state = state

async def main():
    async with ZmqAgentRuntime(cluster=sys.argv[1], state=sys.argv[2]) as runtime:
        await Book.register(runtime, "book", lambda: Book("A book"))
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(main())
"""


async def test_first_release_takes_over_states_that_were_in_chunks(source_of, tmp_path):
    name, hosts, earlier = uuid.uuid4().hex, [], source_of("0.1.0")
    books = {AgentId("book", str(n)): {"lines": list(range(n, 30_000))} for n in range(6)}

    async def start(**place):
        command = FORKED, "-c", HOST, name, f"sqlite://{tmp_path}/shop.db"
        hosts.append(await asyncio.create_subprocess_exec(*command, stdin=PIPE, **place))
        await runtime.wait_for_agents("book", len(hosts), DEADLINE_S)

    async with ZmqAgentRuntime(cluster=name) as runtime:
        try:
            await start()
            for book, state in books.items():
                await runtime.agent_load_state(book, state)
            with closing(sqlite3.connect(tmp_path / "shop.db")) as db:
                assert db.execute("SELECT max(length(value)) < 1000 FROM agents").fetchone() == (1,)
            await start(cwd=earlier, env={**os.environ, "PYTHONPATH": str(earlier)})
            hosts[0].stdin.close()
            assert await within(hosts[0].wait()) == 0
            assert {book: await runtime.agent_save_state(book) for book in books} == books
        finally:
            for host in hosts:
                host.stdin.close()
                await within(host.wait())
