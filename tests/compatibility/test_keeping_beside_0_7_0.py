"""Workers of release 0.7.0 neither note nor keep a failed turn, and they skip what ours have noted."""

import contextlib

import httpx
import pytest

from tests.integration.conversations.conformance.script import Log
from tests.integration.http.clerks import CLERKS
from tests.integration.http.doors import door_of
from tests.integration.http.servers import bearer_is_user, running
from tests.integration.http.stories import check_story
from tests.support.clusters import eventually, within
from tests.support.timeouts import DEADLINE_S
from zmqagents import JobCancelledError
from zmqagents.conversations import Conversation, host
from zmqagents.http import create_app, user_key

pytestmark = [pytest.mark.integration, pytest.mark.slow]

CHAT_PROTOCOLS = ["use_chat", "ag_ui", "a2a"]


def each_framework(*names):
    return [pytest.param(name, marks=() if name == "pydantic_ai" else pytest.mark.soak) for name in names]


class Deployment:
    """A server of this release, and a worker of either."""

    def __init__(self, cluster, launch, old_package, folder):
        self._cluster, self._launch, self._old_package, self._folder = cluster, launch, old_package, folder
        self._store = f"sqlite:///{folder}/state.db"
        self.server = self._end_worker = None

    async def run_worker(self, framework, *, is_old, **options):
        self.server = self.server or await self._cluster.host()
        if self._end_worker is not None:
            await self._end_worker()
            await eventually(lambda: not self.server.peers())
        if is_old:
            place = {"cluster": self._cluster.name, "discovery": "none", "listen": "loopback"}
            settings = {**place, "seeds": self._cluster.endpoints(), "state": self._store}
            old = await self._launch(
                "clerk_host", source=self._old_package, runtime=settings, framework=framework, logs=str(self._folder)
            )
            await old.ask("host")
            self._end_worker = old.end
        else:
            worker = await self._cluster.host(state=self._store)
            await host(worker, CLERKS[framework](), name="clerk", **options)
            self._end_worker = worker.close
        await within(self.server.wait_for_agents("clerk"))

    @contextlib.asynccontextmanager
    async def door(self, protocol, user):
        """Yields a user's door, and the log of that user's conversation."""
        options = {"headers": {"authorization": f"Bearer {user}"}, "timeout": DEADLINE_S, "trust_env": False}
        async with (
            running(create_app(self.server, conversations=["clerk"], authenticate=bearer_is_user)) as url,
            httpx.AsyncClient(base_url=url, **options) as client,
            door_of(protocol, client, user) as door,
        ):
            yield door, Log(self._folder / user_key(user, "c"))


@pytest.fixture
def deployment(cluster, launch, package_of, tmp_path, monkeypatch):
    monkeypatch.setattr(Log, "folder", tmp_path)
    return Deployment(cluster, launch, package_of("0.7.0"), tmp_path)


@pytest.mark.parametrize("framework", each_framework("pydantic_ai", "langgraph", "openai_agents"))
async def test_new_server_makes_an_old_worker_keep_in_every_protocol(deployment, framework):
    await deployment.run_worker(framework, is_old=True)
    for protocol in CHAT_PROTOCOLS:
        for story in ("failure", "stop", "dismissed", "failed_approval"):
            async with deployment.door(protocol, f"{protocol}-{story}") as (door, log):
                if protocol == "a2a":  # a task gets a failed turn's tools only once that is kept
                    door.page = door.reload
                await check_story(story, door, log)


@pytest.mark.parametrize("is_rollback", [True, False])
async def test_failure_is_kept_across_a_rollback_or_an_upgrade(deployment, is_rollback):
    protocols = CHAT_PROTOCOLS if is_rollback else ["use_chat", "ag_ui"]  # nothing tells A2A's server to look for one
    await deployment.run_worker("pydantic_ai", is_old=not is_rollback)
    async with contextlib.AsyncExitStack() as stack:
        users = [await stack.enter_async_context(deployment.door(protocol, protocol)) for protocol in protocols]
        for door, _ in users:
            await door.send("<m1 mail fail>")
        await deployment.run_worker("pydantic_ai", is_old=is_rollback)
        for door, log in users:
            await door.send("<m2 mail>")
            assert (log.lines().count("did mail"), "Answer-m2" in await door.page()) == (1, True)


@pytest.mark.parametrize("framework", each_framework(*CLERKS))
async def test_old_worker_continues_after_a_kept_failure_and_refuses_its_resend(deployment, framework):
    await deployment.run_worker(framework, is_old=False)
    async with deployment.door("a2a", "ann") as (door, log):
        await door.send("<m1 mail fail>", messageId="m1")
        await door.send("<m2 fail>")  # this keeps the first, and leaves it suspect
        await deployment.run_worker(framework, is_old=True)
        await door.send("<m3 mail>")
        assert (log.lines().count("did mail"), "Answer-m3" in await door.page()) == (1, True)
    with pytest.raises(JobCancelledError):
        await within(
            Conversation(deployment.server, "clerk", user_key("ann", "c")).send("<m1 mail fail>", turn_id="m1")
        )
