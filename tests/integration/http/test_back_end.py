"""A whole application: FastAPI, async SQLAlchemy, Alembic, tokens and two uvicorn workers on one PostgreSQL."""

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
from contextlib import suppress

import httpx
import jwt
import pytest

from tests.integration.http.accounts import SIGNING_KEY, Base
from tests.support.clusters import endpoint_of, eventually, within
from tests.support.databases import running
from tests.support.processes import DEADLINE_S, ROOT
from tests.support.replication import sql
from tests.support.requirements import require_tool
from tests.support.shop_database import ShopDatabase, recipe

pytestmark = [pytest.mark.integration, pytest.mark.slow]

PRIVATE = "my-diagnosis"


@pytest.fixture
def db():
    with running(ShopDatabase()) as db:
        db.reset()
        sql(db.admin_url, recipe("CREATE ROLE"))
        with db.connect() as connection:
            Base.metadata.create_all(connection)
        yield db


@pytest.fixture
def log(tmp_path):
    return tmp_path / "log"


@pytest.fixture
async def server(db, cluster, log):
    env = {
        **os.environ,
        "DATABASE_URL": db.admin_url.replace(":", "+asyncpg:", 1),
        "ZMQAGENTS_STATE": db.store_url,
        "ZMQAGENTS_CLUSTER": cluster.name,
        "ZMQAGENTS_DISCOVERY": "none",
        "ZMQAGENTS_SEEDS": endpoint_of(await cluster.host()),
    }
    command = [require_tool("setpriv"), "--pdeathsig=TERM", sys.executable, "-m", "uvicorn", f"--app-dir={ROOT}"]
    command += ["--factory", "tests.integration.programs.back_end:build", "--port=0", "--workers=2"]
    # If uvicorn pings a worker just as it is killed, it notices the death only after this timeout.
    command += [f"--timeout-worker-healthcheck={DEADLINE_S / 2:.0f}"]
    with log.open("ab") as output:
        process = await asyncio.create_subprocess_exec(
            *command, cwd=log.parent, env=env, stdout=output, stderr=subprocess.STDOUT, start_new_session=True
        )
    yield process
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    await process.wait()
    sys.stderr.write(log.read_text()[-10_000:])  # shown if the test has failed


@pytest.fixture
async def http(server, log):
    await workers_started(2, log)
    url = re.search(r"running on (\S+)", log.read_text())[1]
    limits = httpx.Limits(max_keepalive_connections=0)  # so either worker may get each request
    async with httpx.AsyncClient(base_url=url, limits=limits, timeout=DEADLINE_S, trust_env=False) as client:
        yield client


async def workers_started(count, log):
    async def poll():
        while log.read_text().count("Application startup complete") < count:  # noqa: ASYNC110 - other processes
            await asyncio.sleep(0.2)

    await within(poll(), DEADLINE_S)


class Customer:
    """A user with one conversation, who remembers the messages that must have been credited."""

    def __init__(self, account, http, folder):
        self.account, self._http, self._folder = account, http, folder
        self._headers = {"Authorization": f"Bearer {jwt.encode({'sub': str(account)}, SIGNING_KEY)}"}
        self.turns = 0
        self.credited = []

    async def request(self, method, path, **body):
        response = await self._http.request(method, path, headers=self._headers, json=body or None)
        assert response.is_success, response.text
        return response

    async def send(self, story=None, **body):
        self.turns += 1
        self._id = f"{self.account}-{self.turns}"
        self._turn = f"/api/conversations/support/c1/turns/{self._id}"
        if story:
            self._text = f"{story} {self._id} {PRIVATE}"
            body = {"text": self._text, "context": {"note": PRIVATE}}
        await self.request("PUT", self._turn, **body)

    async def ends(self, state):
        events = await within(self.request("GET", f"{self._turn}/events"))
        job = json.loads(events.text.rpartition("data: ")[2])
        assert job["state"] == state, job
        return job.get("response")

    async def is_credited(self):
        assert (await self.ends("succeeded"))["text"] == f"Credited: {self._text}"
        self.credited.append(self._text)

    async def waiting_worker(self):
        """The process in which the tool has committed, and the model is being called."""
        pattern = f"{self._id}.waiting.*"
        await eventually(lambda: any(self._folder.glob(pattern)))
        return int(next(self._folder.glob(pattern)).suffix[1:])

    def release_model(self):
        (self._folder / f"{self._id}.released").touch()

    async def decide(self, story):
        await self.send(story)
        [request] = (await self.ends("succeeded"))["requests"]
        await self.send(answers={request["id"]: story == "approve"})

    async def chat(self, rounds):
        for _ in range(rounds):
            await self.decide("approve")
            await self.is_credited()
            await self.decide("deny")
            assert "denied" in (await self.ends("succeeded"))["text"]

            await self.send("stop")
            await self.waiting_worker()
            await self.request("DELETE", f"{self._turn}?keep=true")
            await self.ends("cancelled")
            self.credited.append(self._text)

            await self.send("fail")
            await self.ends("failed")
            self.release_model()
            await self.request("POST", f"{self._turn}/retry")
            await self.is_credited()

            await self.send("plain")
            await self.is_credited()


@pytest.mark.parametrize(("users", "rounds", "turns"), [(2, 1, 30), pytest.param(7, 2, 203, marks=pytest.mark.soak)])
async def test_application_is_unharmed_by_its_agents(db, server, http, log, *, users, rounds, turns):
    sql(db.admin_url, f"INSERT INTO account SELECT generate_series(1, {users}), 0")
    customers = [Customer(number + 1, http, log.parent) for number in range(users)]
    assert (await http.get("/api/conversations/support")).status_code == 401
    await asyncio.gather(*(customer.chat(rounds) for customer in customers))

    await asyncio.gather(*(customer.send("kill") for customer in customers))
    workers = [await customer.waiting_worker() for customer in customers]
    os.kill(workers[0], signal.SIGKILL)
    await eventually(lambda: f"[{workers[0]}] died" in log.read_text())
    for customer in customers:
        customer.release_model()
        await customer.is_credited()
    await workers_started(3, log)
    await asyncio.gather(*(customer.chat(rounds) for customer in customers))

    assert sum(customer.turns for customer in customers) == turns
    expected = [(customer.account, text) for customer in customers for text in customer.credited]
    assert sorted(sql(db.admin_url, "SELECT account, reason FROM credit")) == sorted(expected)
    for customer in customers:
        assert (await customer.request("GET", "/balance")).json() == 10 * len(customer.credited)
    assert sql(db.root_url, "SELECT usename, query FROM pg_stat_activity WHERE state ^@ 'idle in transaction'") == []
    assert db.autogenerate(Base.metadata) == []

    server.terminate()
    assert await within(server.wait()) == 0
    assert "INFO:zmqagents" in log.read_text()
    # SQLAlchemy names the garbage collector when that has had to return a connection.
    assert not re.findall(f".*(?:{PRIVATE}|garbage collector|WARNING:zmqagents.*(?:deps|commit)).*", log.read_text())
