"""A cluster has one store: another is refused at the start, yields if it is met later, or gives way as a default."""

import asyncio

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, event, rpc, type_subscription
from autogen_core.exceptions import UndeliverableException

from tests.support.accounts import ACCOUNTS, Account, deposit, doctor_on_stores
from tests.support.clusters import eventually, node_of, within
from tests.support.internals import lifecycle_of
from tests.support.mistakes import YIELDED_STORE, messages_named
from tests.twins.records import MemoryRecordStore
from tests.unit.runtime.wired import introduce
from zmqagents import persistent
from zmqagents.cli.checks.findings import Severity
from zmqagents.errors import ConfigError, RuntimeNotStartedError, StateError
from zmqagents.protocol.wire.records import REACHES_STORE, has_yielded
from zmqagents.state import default_url

READERS = [AgentId("reader", str(number)) for number in range(12)]
NEWS = TopicId("news", "ann")
NO_DURABLE_WORK = "laptop takes no durable work: a cluster has one store"

heard = []


@type_subscription("news")
class Reader(RoutedAgent):
    def __init__(self):
        super().__init__("Has no state")

    @rpc
    async def on_text(self, message: str, ctx: MessageContext) -> str:
        return self.runtime.config.instance_id

    @event
    async def on_news(self, message: int, ctx: MessageContext) -> None:
        heard.append(message)


@pytest.fixture(autouse=True)
def _reset(monkeypatch, tmp_path):
    heard.clear()
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))


@pytest.fixture
def file(tmp_path):
    return lambda name: f"sqlite://{tmp_path}/{name}.db"


@pytest.fixture
def server(data):
    """Returns a connection to a store that nobody can lend."""
    return lambda: MemoryRecordStore(data)


@pytest.fixture
def meet_later(wired, file):
    """Starts a box and then a laptop, each alone with its own file. ``before`` runs until they meet."""

    async def meet(on_box, on_laptop, before=None):
        box = await wired.host(*on_box, state=file("box"), instance_id="box")
        await asyncio.sleep(0.01)
        laptop = await wired.host(*on_laptop, state=file("laptop"), instance_id="laptop", seeds=[])
        if before is not None:
            await before(box, laptop)
        await introduce(box, laptop)
        await eventually(lambda: has_yielded(node_of(box).membership.get(node_of(laptop).node_id)))
        return box, laptop

    return meet


async def hosts_of_jobs(runtime):
    jobs = [await runtime.submit("Hello", reader) for reader in READERS]
    return set(await within(asyncio.gather(*(job.result() for job in jobs))))


# -- the start -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("classes", [(), (Reader,), (Account,)], ids=["caller", "stateless", "persisted"])
async def test_process_with_another_store_is_refused_before_it_is_a_host(wired, file, classes):
    box = await wired.host(Account, state=file("box"), instance_id="box")
    version = node_of(box).directory.version
    with pytest.raises(ConfigError, match=r"laptop\.db is not the store of box") as refused:
        await wired.host(*classes, state=file("laptop"))
    for way_out in ('state="cluster"', "the same URL", "ZMQAGENTS_STATE=memory"):
        assert way_out in str(refused.value)
    await eventually(lambda: not box.peers())
    assert node_of(box).directory.version == version
    assert set(await deposit(box, 10)) == {10}


async def test_stop_does_not_hide_a_refusal_that_was_raised(wired, file):
    await wired.host(state=file("box"))
    laptop = wired.make(state=file("laptop"))
    with pytest.raises(ConfigError):
        await laptop.start()
    await laptop.stop()


async def test_stop_reports_a_refusal_that_nobody_has_awaited(wired, file, caplog):
    await wired.host(state=file("box"))
    laptop = wired.make(state=file("laptop"))
    laptop.start()
    await eventually(lambda: messages_named(caplog, "runtime-start-failed"))
    with pytest.raises(RuntimeNotStartedError, match="a cluster has one store"):
        await laptop.stop()


async def test_one_of_two_stores_goes_on_if_they_start_together(wired, file):
    seed = await wired.host()
    runtimes = [wired.make(state=file(name)) for name in "abab"]
    ends = await asyncio.gather(*(runtime.start() for runtime in runtimes), return_exceptions=True)
    assert all(end is None or isinstance(end, ConfigError) for end in ends)
    await asyncio.sleep(1)
    [store] = {peer.store for peer in seed.peers()} - {"memory"}
    assert [peer.store for peer in seed.peers()].count(store) == 2


async def test_guests_are_neither_refused_nor_the_oldest(wired, file):
    await wired.host(state=file("dashboard"), guest=True)
    box = await wired.host(Account, state=file("box"))
    guest = await wired.host(state=file("command"), guest=True)
    assert set(await deposit(guest, 10)) == {10}
    assert not has_yielded(node_of(box).record)


async def test_another_store_is_refused_during_an_outage_of_the_clusters(wired, file, server, data):
    box = await wired.host(state=server())
    await wired.host()
    data.is_away = True
    await eventually(lambda: not any(name.startswith(REACHES_STORE) for name in node_of(box).record.features), 30)
    with pytest.raises(ConfigError, match="one store"):
        await wired.host(state=file("laptop"))


async def test_cluster_takes_another_store_once_no_member_has_the_first(wired, file):
    await wired.host()
    await (await wired.host(Account, state=file("old"))).stop()
    assert set(await deposit(await wired.host(Account, state=file("new")), 10)) == {10}


# -- stores that meet later ------------------------------------------------------------------------------------------


async def test_oldest_store_goes_on_and_the_other_keeps_its_data(wired, meet_later, caplog):
    async def pay(box, laptop):
        await deposit(box, 100)
        await deposit(laptop, 5)

    box, laptop = await meet_later([Account, Reader], [Account, Reader], pay)
    assert set(await deposit(laptop, 1)) == {101}
    assert set(await deposit(box, 1)) == {102}
    assert await hosts_of_jobs(box) == await hosts_of_jobs(laptop) == {"box"}
    assert len(messages_named(caplog, YIELDED_STORE)) == 1
    assert (await doctor_on_stores(box)).status is Severity.FAIL

    caller = await wired.host()
    await box.stop()
    await eventually(lambda: not has_yielded(node_of(laptop).record))
    assert set(await deposit(caller, 0)) == {5}
    assert await hosts_of_jobs(laptop) == {"laptop"}
    assert (await doctor_on_stores(laptop)).status is Severity.OK


async def test_yielded_store_takes_no_durable_work(meet_later):
    box, laptop = await meet_later([], [Account, Reader], lambda _, laptop: deposit(laptop, 5))
    for sender in (box, laptop):
        assert await sender.send_message("Hello", READERS[0]) == "laptop"
        for agent in (ACCOUNTS[0], AgentId("account", "new")):
            with pytest.raises(StateError, match=NO_DURABLE_WORK) as refused:
                await sender.send_message(1, agent)
            assert refused.value.executed is False
        with pytest.raises(StateError, match=NO_DURABLE_WORK):
            await sender.submit("Hello", READERS[0])
        with pytest.raises(StateError, match=NO_DURABLE_WORK):
            await sender.remind(READERS[0], "Hello", in_s=60)
        with pytest.raises(StateError, match=NO_DURABLE_WORK):
            await lifecycle_of(sender).running.durable.forget_user("ann")
    with pytest.raises(StateError, match=NO_DURABLE_WORK):
        await laptop.publish_message(1, NEWS, durable=True)
    with pytest.raises(UndeliverableException):
        await laptop.submit("Hello", AgentId("absent", "1"))


async def test_job_in_a_yielded_store_waits_until_the_conflict_ends(meet_later):
    jobs = []

    async def submit(_, laptop):
        jobs.append(await laptop.submit(7, ACCOUNTS[0], in_s=2))

    box, laptop = await meet_later([Account], [Account], submit)
    await asyncio.sleep(10)
    assert await box.send_message(0, ACCOUNTS[0]) == 0
    await box.stop()
    await eventually(lambda: not has_yielded(node_of(laptop).record))
    assert await within(jobs[0].result()) == 7


async def test_job_of_the_clusters_store_takes_an_agent_away_from_a_yielded_host(meet_later):
    async def activate(_, laptop):
        await asyncio.gather(*(laptop.send_message("Hello", reader) for reader in READERS))

    box, _ = await meet_later([Reader], [Reader], activate)
    assert await hosts_of_jobs(box) == {"box"}


async def test_changes_that_were_not_yet_written_stay_in_the_yielded_store(meet_later):
    @persistent(every_s=600)
    class Lazy(Account):
        pass

    agent = AgentId("lazy", "ann")
    box, laptop = await meet_later([Lazy], [Lazy], lambda _, laptop: laptop.send_message(5, agent))
    assert await box.send_message(1, agent) == 1
    await box.stop()
    await eventually(lambda: not has_yielded(node_of(laptop).record))
    assert await laptop.send_message(0, agent) == 5


async def test_store_stays_the_clusters_when_its_oldest_member_is_replaced(wired, meet_later, file):
    box, laptop = await meet_later([Account], [Account], lambda box, _: deposit(box, 100))
    successor = await wired.host(Account, state=file("box"))
    await box.stop()
    await asyncio.sleep(10)
    assert has_yielded(node_of(laptop).record)
    assert set(await deposit(successor, 0)) == {100}


# -- default stores --------------------------------------------------------------------------------------------------


@pytest.fixture(params=["joins later", "is there first"])
def with_default(request, wired, server):
    """Starts a host of readers with the cluster's store, and another process with a default store."""

    async def start(*classes, **settings):
        def start_script():
            return wired.host(*classes, state=default_url(wired.name), instance_id="script", **settings)

        script = await start_script() if request.param == "is there first" else None
        box = await wired.host(Reader, state=server(), instance_id="box", **settings)
        script = script or await start_script()
        await eventually(lambda: [peer.store for peer in box.peers()] == ["memory"])
        return box, script

    return start


async def test_unused_default_store_gives_way(with_default, caplog):
    box, script = await with_default()
    assert await hosts_of_jobs(script) == {"box"}
    await script.publish_message(1, NEWS, durable=True)
    await eventually(lambda: heard == [1])
    assert (await doctor_on_stores(box)).status is Severity.OK
    assert not [record for record in caplog.records if record.levelname in ("WARNING", "ERROR")]


@pytest.mark.parametrize("policy", ["by_key", "round_robin"])
async def test_host_whose_default_store_has_given_way_leaves_jobs_to_the_others(with_default, policy):
    box, script = await with_default(Reader, placements={"reader": policy})
    assert await hosts_of_jobs(box) == await hosts_of_jobs(script) == {"box"}


async def test_stateless_host_whose_default_store_gives_way_at_its_start_gets_calls(wired, server):
    settings = {"placements": {"reader": "round_robin"}}
    box = await wired.host(Reader, state=server(), instance_id="box", **settings)
    await wired.host(Reader, state=default_url(wired.name), instance_id="script", **settings)
    await box.wait_for_agents("reader", 2)
    assert {await box.send_message("Hello", reader) for reader in READERS} == {"box", "script"}


async def test_default_store_takes_no_job_while_the_only_worker_restarts(wired, with_default, server):
    box, script = await with_default()
    await box.stop()
    with pytest.raises(UndeliverableException):
        await script.submit("Hello", READERS[0])
    await wired.host(Reader, state=server())


async def test_persisted_type_is_refused_once_the_default_store_has_given_way(with_default):
    _, script = await with_default()
    with pytest.raises(ConfigError, match="'account' is persisted, but a cluster has one store"):
        await Account.register(script, "account", Account)
    await script.register_factory("account", lambda: Account())  # noqa: PLW0108 - it hides the class
    with pytest.raises(StateError, match="one store"):
        await script.send_message(1, ACCOUNTS[0])


async def test_default_store_with_a_job_of_a_hosted_type_is_refused(wired, server):
    earlier = await wired.host(Reader, state=default_url(wired.name))
    await earlier.submit("Hello", READERS[0], in_s=600)
    await earlier.stop()
    await wired.host(state=server())
    with pytest.raises(ConfigError, match="zmqagents state export"):
        await wired.host(Reader, state=default_url(wired.name))
    caller = await wired.host(state=default_url(wired.name))
    with pytest.raises(ConfigError, match="'reader' has data in the default store"):
        await Reader.register(caller, "reader", Reader)


@pytest.mark.parametrize("use", ["job", "persisted type"])
async def test_default_store_that_is_needed_is_the_clusters(wired, server, use):
    script = await wired.host(state=default_url(wired.name))
    if use == "job":
        await script.submit("Hello", READERS[0])
    else:
        await Account.register(script, "account", Account)
    with pytest.raises(ConfigError, match="one store"):
        await wired.host(Reader, state=server())


async def test_first_default_store_that_is_needed_becomes_the_clusters(wired):
    older = await wired.host(state=default_url("one"))
    younger = await wired.host(Reader, state=default_url("other"), instance_id="younger")
    assert await hosts_of_jobs(older) == {"younger"}
    await eventually(lambda: [peer.store for peer in younger.peers()] == ["memory"])
