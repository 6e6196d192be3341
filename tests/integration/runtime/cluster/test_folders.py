"""The unnamed cluster and its default store belong to a folder."""

import asyncio
import re
import shutil
from contextlib import AsyncExitStack

import pytest
from autogen_core import MessageContext, RoutedAgent, TopicId, TypeSubscription, message_handler
from autogen_core.exceptions import UndeliverableException

from tests.support.agents import Counter, Echo, agent
from tests.support.clusters import endpoint_of, eventually, joined_peers, new_name, within
from tests.support.curve import state_home
from tests.support.internals import registry_of
from tests.support.messages import Number, Text
from zmqagents import ConfigError, StateError, create_distributed_runtime
from zmqagents.cli.peers import show_peers
from zmqagents.cli.publish import publish_event
from zmqagents.cli.session import CommandError
from zmqagents.cli.store import StoreTarget
from zmqagents.cli.target import Target
from zmqagents.config import default_file
from zmqagents.state import default_url

NEWS = TopicId("news", "default")


class Listener(RoutedAgent):
    def __init__(self, heard):
        super().__init__("has no state")
        self._heard = heard

    @message_handler
    async def on_text(self, message: Text, ctx: MessageContext) -> None:
        self._heard.append(message)


@pytest.fixture
async def start(tmp_path, monkeypatch):
    """Starts a runtime in a folder, as from a shell. It hosts each class under its name in lower case."""
    monkeypatch.setenv("XDG_STATE_HOME", state_home(tmp_path / "states"))
    async with AsyncExitStack() as stack:

        async def start(folder, *classes, heard=None, has_pwd=True, **settings):
            (tmp_path / folder).mkdir(exist_ok=True)
            monkeypatch.chdir(tmp_path / folder)
            monkeypatch.setenv("PWD", str(tmp_path / folder) if has_pwd else "/")
            runtime = create_distributed_runtime(**{"discovery": "none", "instance_id": new_name(), **settings})
            stack.push_async_callback(runtime.close)
            for cls in classes:
                await cls.register(runtime, cls.__name__.lower(), cls)
            if heard is not None:
                await Listener.register(runtime, "listener", lambda: Listener(heard))
                await runtime.add_subscription(TypeSubscription("news", "listener"))
            await within(runtime.start())
            return runtime

        yield start


async def count(runtime):
    """Add 1 to the counter, stop, and return its total."""
    total = await runtime.send_message(Number(1), agent("counter"))
    await runtime.stop()
    return total.value


def deploy(site, link, release):
    (site / release).mkdir()
    (site / link).unlink(missing_ok=True)
    (site / link).symlink_to(release)


async def test_mdns_finds_only_the_own_folder_and_a_call_says_so(start, tmp_path):
    await start("clinic", Echo, discovery="mdns")
    (tmp_path / "alias").symlink_to("clinic")
    insider = await start("alias", discovery="mdns")
    assert await insider.send_message(Text("hi"), agent("echo")) == Text("hi")
    outsider = await start("shop", discovery="mdns", discovery_timeout_s=0.2)
    with pytest.raises(UndeliverableException, match=r"another folder.* is unnamed.*shop\. .*ZMQAGENTS_CLUSTER"):
        await outsider.send_message(Text("hi"), agent("echo"))
    with pytest.raises(TimeoutError, match="is unnamed"):
        await outsider.wait_for_agents("echo", timeout_s=0)
    assert not outsider.peers()


async def test_seed_joins_another_folder_whose_caller_submits_to_the_owner(start):
    host = await start("clinic", Counter)
    caller = await start("shop", seeds=[endpoint_of(host)])
    job = await caller.submit(Number(2), agent("counter"))
    assert await within(job.result()) == Number(2)


@pytest.mark.parametrize(("link", "has_pwd"), [("live", True), ("current", False)])
async def test_link_stays_one_folder_across_deploys(start, tmp_path, link, has_pwd):
    deploy(tmp_path, link, "v1")
    old = await start(link, Counter, discovery="mdns", has_pwd=has_pwd)
    deploy(tmp_path, link, "v2")
    new = await start(link, Counter, discovery="mdns", has_pwd=has_pwd)
    await eventually(lambda: joined_peers(old) == 1)
    assert [await count(old), await count(new)] == [1, 2]
    deploy(tmp_path, link, "v3")
    for release in ("v1", "v2"):
        shutil.rmtree(tmp_path / release)
    assert await count(await start(link, Counter, has_pwd=False)) == 3


async def test_persisted_type_is_refused_elsewhere_before_and_after_the_start(start):
    assert await count(await start("clinic", Counter)) == 1
    refusal = r"'counter' is persisted.* in \S+clinic\. .*ZMQAGENTS_CLUSTER"
    with pytest.raises(ConfigError, match=refusal):
        await start("shop", Counter)
    shop = await start("shop")
    with pytest.raises(ConfigError, match=refusal):
        await Counter.register(shop, "counter", Counter)
    with pytest.raises(ConfigError, match=refusal):
        await Counter().register_instance(shop, agent("counter"))
    await shop.register_factory("counter", lambda: Counter())  # noqa: PLW0108 - hides the class
    with pytest.raises(StateError, match="ZMQAGENTS_CLUSTER"):
        await shop.send_message(Number(1), agent("counter"))
    await shop.forget(agent("counter"))
    assert await count(await start("clinic", Counter)) == 2


async def test_stateless_worker_neither_takes_the_store_nor_touches_its_work(start):
    in_shop, in_clinic = [], []
    shop = await start("shop", Echo, heard=in_shop)
    assert await shop.send_message(Text("hi"), agent("echo")) == Text("hi")
    clinic = await start("clinic", heard=in_clinic)
    await clinic.submit(Text("x-ray"), agent("listener"), job_id="due", in_s=0.3)
    await clinic.stop()
    await asyncio.sleep(0.3)
    late = await start("shop", heard=in_shop, seeds=[endpoint_of(shop)])
    for runtime in (shop, late):
        assert [job async for job in runtime.jobs(agent("listener"))] == []
        for storing in (
            runtime.submit(Text("tea"), agent("listener")),
            runtime.remind(agent("listener"), Text("tea")),
            runtime.publish_message(Text("tea"), NEWS, durable=True),
            runtime.publish_message(Text("tea"), TopicId("unheard", "default"), durable=True),
        ):
            with pytest.raises(StateError, match="ZMQAGENTS_CLUSTER"):
                await within(storing)
    await late.forget(agent("listener"))
    clinic = await start("clinic", heard=in_clinic)
    await within(clinic.job(agent("listener"), "due").result())
    assert (in_shop, in_clinic) == ([], [Text("x-ray")])


async def test_event_waits_for_a_subscriber_that_ran_before_its_folder_took_the_store(start):
    heard = []
    await (await start("shop", heard=heard)).stop()
    publisher = await start("shop")
    await publisher.publish_message(Text("sale"), NEWS, durable=True)
    await publisher.stop()
    await start("shop", heard=heard)
    await eventually(lambda: heard == [Text("sale")])


async def test_running_worker_follows_when_its_folder_takes_the_store(start):
    worker = await start("shop", Echo)
    await start("shop", Counter, seeds=[endpoint_of(worker)])
    heartbeats = await registry_of(worker).store.list_records("heartbeat/", "", 10)
    assert len(heartbeats) == 2


async def test_store_without_an_owner_opens_for_the_first_folder_that_has_work_in_it(start):
    heard = []
    earlier = await start("anywhere", heard=heard, state=str(default_url("default")))
    await earlier.submit(Text("x-ray"), agent("listener"), job_id="due", in_s=0.3)
    await earlier.stop()
    reader = await start("shop", Echo)
    for options in ({}, {"state": ("queued", "waiting"), "prefix": True}):
        assert [job.id async for job in reader.jobs(agent("listener"), **options)] == ["due"]
    await start("clinic", heard=heard)
    await eventually(lambda: heard == [Text("x-ray")])
    assert [job async for job in reader.jobs(agent("listener"))] == []
    with pytest.raises(ConfigError, match="clinic"):
        await start("shop", Counter)


async def test_project_whose_work_is_in_anothers_store_is_refused_and_keeps_it_by_a_copy(start):
    heard = []
    earlier = await start("shop", heard=heard, state=str(default_url("default")))
    await earlier.submit(Text("tea"), agent("listener"), in_s=0.3)
    await earlier.stop()
    await count(await start("clinic", Counter))
    with pytest.raises(ConfigError, match=r"'listener' has unfinished work.*copy the file to NAME\.db"):
        await start("shop", heard=heard)
    shutil.copy(default_file("default"), default_file("shop"))
    await start("shop", heard=heard, cluster="shop")
    await eventually(lambda: heard == [Text("tea")])


async def test_moved_project_keeps_its_data_as_the_error_says_and_deleting_the_store_frees_it(start, tmp_path):
    await count(await start("old", Counter))
    (tmp_path / "old").rename(tmp_path / "new")
    with pytest.raises(ConfigError, match="after a move") as refusal:
        await start("new", Counter)
    assert await count(await start("new", Counter, state=str(refusal.value).partition("ZMQAGENTS_STATE=")[2])) == 2
    default_file("default").unlink()
    assert await count(await start("new", Counter)) == 1


async def test_store_that_a_named_cluster_has_claimed_is_refused_only_on_use(start):
    await count(await start("clinic", Counter, cluster="clinic", state=str(default_url("default"))))
    await start("shop", Echo)
    with pytest.raises(ConfigError, match="belongs to cluster 'clinic'"):
        await start("shop", Counter)


async def test_commands_say_how_to_name_the_cluster_and_keep_its_data(start, capsys):
    await start("clinic", discovery="mdns")
    await start("shop")
    await show_peers(Target(), wait_s=0, as_json=False)
    advice = r"set the same ZMQAGENTS_CLUSTER=NAME .* rename \S+default\.db to NAME\.db"
    assert re.search(advice, capsys.readouterr().err)
    options = {"message_type": "str", "timeout_s": 1, "wait_s": 0, "durable": False, "as_json": False}
    with pytest.raises(CommandError, match=advice):
        await publish_event(Target(), "news/default", '"sale"', **options)


async def test_commands_open_the_default_store_only_in_its_folder(start):
    await count(await start("clinic", Counter))
    async with StoreTarget(None, None).opened(read_only=True) as (store, _):
        assert [row.key for row in await store.rows("", "", 10)] == ["counter/default"]
    await start("shop")
    with pytest.raises(CommandError, match=r"clinic\. .*--state sqlite:"):
        await StoreTarget(None, None).opened().__aenter__()
