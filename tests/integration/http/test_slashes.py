"""Under `zmqagents dev`, an agent's key, a job's id and a signal's name may have slashes, which the URL has as %2F."""

from urllib.parse import quote

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc
from starlette.applications import Starlette
from starlette.routing import Mount

from tests.integration.http.servers import ASYNC, all_events, bearer_is_user, problem
from zmqagents import wait_for_signal
from zmqagents.http import user_key
from zmqagents.http.app import assemble
from zmqagents.http.settings import AppSettings


class Door(RoutedAgent):
    @rpc
    async def knock(self, message: str, ctx: MessageContext) -> str:
        return f"{self.id.key}: {await wait_for_signal(message) if message else 'open'}"


@pytest.fixture
async def door(worker, serve):
    await Door.register(worker, "door", lambda: Door("Waits for the signal that it is sent"))
    api = assemble(worker, AppSettings(agents=["door"], authenticate=bearer_is_user, allows_slashes=True))
    return await serve(worker, wrap=lambda _: Starlette(routes=[Mount("/{tenant}/api", api)]))


async def test_other_servers_reach_no_key_with_a_slash(worker, serve):
    await Door.register(worker, "door", lambda: Door("Opens"))
    client = await serve(worker, agents=["door"], no_login=True)
    assert (await client.post("/agents/door/a/calls/str", json="")).json() == "a: open"
    assert problem(await client.post("/agents/door/a%2Fb/calls/str", json="")) == (404, "not-found")


def url_of(key, *rest):
    return "/".join(["/t%201/api/agents/door", *(quote(segment, safe="") for segment in (key, *rest))])


async def test_key_reaches_its_own_agent_whatever_it_looks_like(door):
    for key in ["a/b", "a%2Fb", "a/jobs", "a/jobs/j", "a/calls/str", "a/", "https://b/?c#d", "é/茶 %", "a/..b"]:
        own = user_key("ann", key)
        assert (await door.post(url_of(key, "calls", "str"), json="")).json() == f"{own}: open"
        location = (await door.post(url_of(key, "calls", "str"), json="go/on", headers=ASYNC)).headers["location"]
        [job] = (await door.get(url_of(key, "jobs") + "/")).json()["jobs"]
        assert location == url_of(key, "jobs", job["id"])
        assert (await door.post(f"{location}/signals/go%2fon", json=1)).status_code == 204
        assert (await all_events(door, f"{location}/events"))[-1].data["response"] == f"{own}: 1"


async def test_job_that_python_has_named_with_a_slash_can_be_read_and_cancelled(door, worker):
    await worker.submit("go", AgentId("door", user_key("ann", "k")), job_id="2027/events")
    assert (await door.get(url_of("k", "jobs", "2027/events"))).json()["id"] == "2027/events"
    assert (await door.delete(url_of("k", "jobs", "2027/events"))).json()["state"] == "cancelled"


async def test_segment_that_would_leave_its_place_as_a_path_is_refused(door):
    for text in ["../a", "a/../b", "a/.", "/etc"]:
        for url in [url_of(text, "calls", "str"), url_of("k", "jobs", text, "signals", "s")]:
            assert problem(await door.post(url, json="")) == (422, "invalid-request")
        assert problem(await door.post(url_of("k", "jobs", "j", "signals", text), json="")) == (422, "invalid-request")
    assert problem(await door.get("/t/api/agents/door%2Fk/jobs")) == (404, "not-found")
