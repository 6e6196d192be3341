"""A second runtime of one process is refused if it would share agents with the first by accident."""

import asyncio
import sys

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.integration.conversations.plain import PlainAdapter, PlainAgent
from tests.support.clusters import endpoint_of, eventually, joined_peers, new_name
from tests.support.internals import lifecycle_of
from zmqagents.conversations import host
from zmqagents.errors import ConfigError, RuntimeNotStartedError
from zmqagents.keys import make_key
from zmqagents.runtime.cluster import process

ANN, BOB = AgentId("analyst", "ann"), AgentId("analyst", "bob")
KEY, OTHER_KEY = make_key(), make_key()
FORWARDER = "tcp://127.0.0.1:1"  # on the memory network, like the ports below
ALONE = {"seeds": []}


class Analyst(RoutedAgent):
    def __init__(self):
        super().__init__("Remembers one user's questions")
        self.history = []

    @rpc
    async def on_question(self, message: str, ctx: MessageContext) -> str:
        self.history.append(message)
        return " ".join(self.history)


class Archivist(Analyst):
    async def save_state(self):
        return {"history": self.history}

    async def load_state(self, state):
        self.history = state["history"]


def refused():
    return pytest.raises(ConfigError, match="already registered with another running runtime")


@pytest.fixture
def session(wired):
    """Starts a runtime without an instance id."""
    return lambda *classes, **settings: wired.host(*classes, **{"instance_id": "", "join_timeout_s": 0.1, **settings})


@pytest.mark.parametrize(("first", "second"), [("", ""), ("web", ""), ("", "web"), ("web", "web")])
async def test_second_host_is_refused_with_the_ways_out(wired, session, first, second):
    await session(Analyst, instance_id=first)
    with refused() as error:
        await session(Analyst, instance_id=second)
    assert all(part in str(error.value) for part in ("analyst", wired.name, "a key for each user", "instance_id"))
    assert ("INSTANCE_ID" in str(error.value)) == (first == second == "web")


async def test_refused_start_raises_unawaited_fails_its_messages_and_leaves_the_first_alone(wired, session):
    first = await session(Analyst)
    await first.send_message("one", ANN)
    second = wired.make(instance_id="")
    await Analyst.register(second, "analyst", Analyst)
    early = asyncio.create_task(second.send_message("early", ANN))
    await eventually(lambda: second.unprocessed_messages_count)
    with refused():
        second.start()
    for call in (early, second.send_message("late", ANN)):
        with pytest.raises(RuntimeNotStartedError, match="a key for each user"):
            await call
    await asyncio.sleep(1)
    assert first.peers() == []
    assert await first.send_message("two", ANN) == "one two"
    await first.stop()
    await second.start()
    assert await second.send_message("three", ANN) == "three"


async def test_runtime_counts_while_it_starts_and_while_it_stops(wired, session):
    first = wired.make(instance_id="", port=7_001)
    await Analyst.register(first, "analyst", Analyst)
    starting = first.start()
    with refused():
        await session(Analyst, port=7_002)
    await starting
    stopping = asyncio.create_task(first.stop())
    await asyncio.sleep(0)
    with refused():
        await session(Analyst)
    await stopping


def as_type(runtime):
    return Analyst.register(runtime, "analyst", Analyst)


def as_instance(runtime):
    return Analyst().register_instance(runtime, ANN)


@pytest.mark.parametrize("early", [as_type, as_instance])
@pytest.mark.parametrize("late", [as_type, as_instance])
@pytest.mark.parametrize("order", [1, -1], ids=["in the newer", "in the older"])
async def test_registration_after_the_start_is_refused_and_leaves_nothing(session, early, late, order):
    first, other = [await session(), await session()][::order]
    await early(first)
    with refused():
        await late(other)
    await asyncio.sleep(1)
    assert [peer.agent_types for peer in first.peers()] == [()]
    await first.stop()
    await late(other)
    assert await other.send_message("hello", ANN) == "hello"


async def test_instance_counts_at_the_start(wired, session):
    await as_instance(await session())
    second = wired.make(instance_id="")
    await as_instance(second)
    with refused():
        second.start()


async def test_instance_is_reserved_while_it_is_bound_and_free_if_that_fails(session):
    class Slow(Analyst):
        async def bind_id_and_runtime(self, **binding):
            await asyncio.sleep(1)
            raise OSError

    first, second = await session(), await session()
    errors = await asyncio.gather(Slow().register_instance(first, ANN), as_instance(second), return_exceptions=True)
    assert list(map(type, errors)) == [OSError, ConfigError]
    await as_instance(second)


async def test_instances_with_different_ids_and_a_forgotten_one_are_spared(session):
    first, second = await session(), await session()
    await as_instance(first)
    await Analyst().register_instance(second, BOB)
    await first.forget(ANN)
    await as_instance(second)
    assert await second.send_message("hello", ANN) == "hello"


@pytest.mark.parametrize(
    ("first", "second"),
    [
        pytest.param({"port": 7_001}, {"seeds": ["localhost:7001"]}, id="the first is the seed"),
        pytest.param({"seeds": ["127.0.0.1:7001"]}, {"port": 7_001, **ALONE}, id="the second is the seed"),
        pytest.param({"seeds": ["127.0.0.1:7001"]}, {"seeds": ["127.0.0.1:7002"]}, id="seeds elsewhere"),
        pytest.param({"broker_url": FORWARDER}, {"broker_url": "tcp://localhost:1", **ALONE}, id="one forwarder"),
        pytest.param({"broker_url": FORWARDER}, {"discovery": "mdns"}, id="a third may have both"),
        pytest.param({"cluster_key": KEY}, {"cluster_key": OTHER_KEY, "other_cluster_key": KEY}, id="a key rotation"),
    ],
)
async def test_host_that_could_meet_the_first_is_refused(session, first, second):
    await session(Analyst, **first)
    with refused():
        await session(Analyst, **second)


async def test_host_that_would_meet_the_first_through_a_caller_is_refused(session):
    await session(Analyst)
    caller = await session()
    with refused():
        await session(Analyst, seeds=[endpoint_of(caller)])


@pytest.mark.parametrize(
    ("first", "second"),
    [
        pytest.param({"instance_id": "red"}, {"instance_id": "blue"}, id="own names"),
        pytest.param({"port": 7_001}, {"cluster": new_name(), "port": 7_002, **ALONE}, id="two clusters"),
        pytest.param({}, ALONE, id="both are alone"),
        pytest.param({}, {"broker_url": FORWARDER, **ALONE}, id="one is alone"),
        pytest.param({"broker_url": FORWARDER}, {"broker_url": "tcp://127.0.0.1:2", **ALONE}, id="two forwarders"),
        pytest.param({"cluster_key": KEY}, {"cluster_key": OTHER_KEY}, id="two keys"),
        pytest.param({"cluster_key": KEY}, {}, id="one key"),
        pytest.param(*[{"placements": {"analyst": "local_first"}}] * 2, id="local_first"),
        pytest.param(*[{"placements": {"analyst": "round_robin"}}] * 2, id="round_robin"),
    ],
)
async def test_deliberate_separate_or_stateless_hosts_run_side_by_side(session, first, second):
    runtimes = [await session(Analyst, **settings) for settings in (first, second)]
    assert all(lifecycle_of(runtime).joined for runtime in runtimes)


async def test_hosts_that_never_meet_are_refused_only_if_one_store_persists_their_agents(session, tmp_path):
    store, other_store = (f"sqlite:{tmp_path}/{name}.db" for name in "ab")
    await session(Analyst, Archivist, state=store)
    await session(Analyst, state=store, **ALONE)
    await session(Archivist, state=other_store, **ALONE)
    with refused():
        await session(Archivist, state=store, **ALONE)


async def test_restart_is_refused_only_while_a_successor_runs(session):
    first = await session(Analyst, port=7_001)
    await first.stop()
    successor = await session(Analyst, port=7_002)
    with refused():
        first.start()
    await successor.stop()
    await first.start()
    assert await first.send_message("hello", ANN) == "hello"


async def test_forked_child_is_another_process(session, monkeypatch):
    await session(Analyst)
    with monkeypatch.context() as patch:
        patch.setattr(process.this_process, "id", -1)
        child = await session(Analyst)
        await eventually(lambda: joined_peers(child) == 1)
        await child.stop()


@pytest.mark.parametrize(("identity", "survives"), [(ANN, False), (BOB, True)])
async def test_notebook_replaces_the_runtime_that_has_the_same_instance(session, monkeypatch, identity, survives):
    monkeypatch.setattr(sys, "ps1", "In : ", raising=False)
    first, second = await session(), await session()
    await as_instance(first)
    await Analyst().register_instance(second, identity)
    assert lifecycle_of(first).started == survives


async def test_refused_conversation_host_leaves_no_reporter(session, tmp_path):
    first, second = [await session(state=f"sqlite:{tmp_path}/state.db") for _ in range(2)]
    await host(first, PlainAgent(name="notes"), adapter=PlainAdapter)
    with refused():
        await host(second, PlainAgent(name="notes"), adapter=PlainAdapter, publish_to="turns")
    assert lifecycle_of(second).hosted_types == set()
