"""Two releases of an application's agents, side by side.

tests/simulation/cluster/scenarios/deploys.py deploys them under load.
"""

from __future__ import annotations

import asyncio
import enum
from dataclasses import dataclass

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, message_handler, rpc, type_subscription
from autogen_core.exceptions import UndeliverableException

from tests.support.clusters import Cluster, eventually, node_of, within
from tests.support.internals import lifecycle_of, registry_of
from tests.support.timeouts import NEVER_S
from zmqagents import ConfigError, StateError, StateVersionError, concurrency, interleave, persistent, placement

pytestmark = pytest.mark.integration

ANN = AgentId("cart", "ann")


@dataclass
class Refund:
    item: str


@type_subscription("orders")
class Old(RoutedAgent):
    def __init__(self) -> None:
        super().__init__("Its state is what it has handled")
        self.state = {"items": []}

    @message_handler
    async def on_item(self, message: str, ctx: MessageContext) -> list:
        self.state["items"].append(message)
        return [type(self).__name__, self.state]

    async def save_state(self):
        return self.state

    async def load_state(self, state):
        self.state = dict(state)


class New(Old):
    @message_handler
    async def on_refund(self, message: Refund, ctx: MessageContext) -> list:
        return await self.on_item(f"-{message.item}", ctx)


@persistent(version=2, migrate=lambda state, version: {**state, "from": version})
class Second(Old): ...


@pytest.fixture(params=["store", "memory"])
def state(request, tmp_path):
    return f"sqlite:///{tmp_path}/state.db" if request.param == "store" else None


async def start(cluster: Cluster, cls, state=None, **settings):
    """A host of ``cls`` that every running process knows."""
    runtime = cluster.make(state=state, **settings)
    await cls.register(runtime, "cart", cls)
    await within(runtime.start())
    running = [node_of(one) for one in cluster._made if lifecycle_of(one).joined is not None]
    await eventually(lambda: all(node_of(runtime).node_id in node.directory.hosts("cart") for node in running))
    return runtime


def agents_at(home, count=1):
    node = node_of(home)
    keys = (str(number) for number in range(1_000) if node.directory.home(f"cart/{number}") == node.node_id)
    return [AgentId("cart", next(keys)) for _ in range(count)]


async def send(runtime, message, agent=ANN):
    return await within(runtime.send_message(message, agent))


class TestNewClass:
    @pytest.mark.parametrize("local", [False, True])
    async def test_call_moves_its_agent_to_the_new_host_for_good(self, cluster, state, local):
        caller, old = await cluster.host(), await start(cluster, Old, state)
        await send(caller, "tea")
        await start(cluster, New, state)

        assert await send(old if local else caller, Refund("tea")) == ["New", {"items": ["tea", "-tea"]}]
        assert (await send(old, "milk"))[0] == "New"

    @pytest.mark.parametrize("local", [False, True])
    async def test_events_follow_their_agent_in_order(self, cluster, state, local):
        caller, old = await cluster.host(), await start(cluster, Old, state)
        await send(caller, "first")
        instances = registry_of(await start(cluster, New, state)).catalog.instances
        for message in ("a", Refund("a"), "b", Refund("b"), "c"):
            await (old if local else caller).publish_message(message, TopicId("orders", "ann"))
        await eventually(lambda: "cart/ann" in instances and len(instances["cart/ann"].state["items"]) == 6)

        assert instances["cart/ann"].state["items"] == ["first", "a", "-a", "b", "-b", "c"]

    async def test_jobs_run_in_order_wherever_their_home_is(self, cluster, store):
        caller, old = await cluster.host(), await start(cluster, Old, store)
        new = await start(cluster, New, store)
        for agent in (*agents_at(old), *agents_at(new)):
            await send(caller, "first", agent)
            jobs = [await caller.submit(message, agent) for message in ("a", Refund("a"), "b")]
            results = [await within(job.result()) for job in jobs]

            assert results[-1] == ["New", {"items": ["first", "a", "-a", "b"]}]

    async def test_reminder_reaches_the_new_host(self, cluster, store):
        caller, old = await cluster.host(), await start(cluster, Old, store)
        new = await start(cluster, New, store)
        [agent] = agents_at(old)
        await caller.remind(agent, Refund("tea"), name="refund", in_s=0)
        instances = registry_of(new).catalog.instances

        await eventually(lambda: str(agent) in instances and instances[str(agent)].state == {"items": ["-tea"]})

    async def test_stateless_policy_chooses_the_new_host(self, cluster):
        old = await start(cluster, placement("local_first")(type("Old", (Old,), {})))
        await start(cluster, placement("local_first")(type("New", (New,), {})))

        assert [(await send(old, message))[0] for message in ("tea", Refund("tea"))] == ["Old", "New"]

    async def test_active_agent_without_save_state_stays_and_refuses_the_call(self, cluster):
        class Forgetful(RoutedAgent):
            def __init__(self) -> None:
                super().__init__("Its memory is lost if it migrates")

            @rpc
            async def on_text(self, message: str, ctx: MessageContext) -> str:
                return message

        old = await start(cluster, Forgetful)
        await send(old, "tea")
        await start(cluster, New)

        with pytest.raises(UndeliverableException, match="no handler for 'Refund'"):
            await send(old, Refund("tea"))

    async def test_agent_whose_state_cannot_be_saved_keeps_it(self, cluster):
        old = await start(cluster, Old)
        (await send(old, "tea"))[1]["lock"] = asyncio.Lock()
        await start(cluster, New)

        with pytest.raises(UndeliverableException, match="no handler for 'Refund'"):
            await send(old, Refund("tea"))
        assert (await send(old, "milk"))[1]["items"] == ["tea", "milk"]

    async def test_peers_show_classes_versions_and_draining(self, cluster):
        class CatchAll(Second):
            async def on_unhandled_message(self, message, ctx): ...

        caller = await cluster.host()
        await start(cluster, New)
        catch_all = await start(cluster, CatchAll)
        lifecycle_of(catch_all).running.cluster.announce_leaving()
        await eventually(lambda: any(peer.draining for peer in caller.peers()))

        seen = [(peer.draining, peer.hosted[0].state_version, peer.hosted[0].messages) for peer in caller.peers()]
        assert seen == [(False, 1, ("Refund", "str")), (True, 2, None)]


class TestStateVersion:
    async def test_state_is_migrated_once(self, cluster, state):
        old = await start(cluster, Old, state)
        await send(old, "tea")
        second = await start(cluster, Second, state)
        await old.stop()
        assert await send(second, "milk") == ["Second", {"items": ["tea", "milk"], "from": 1}]
        third = await start(cluster, persistent(version=2, migrate=lambda *_: {})(type("Third", (Old,), {})), state)
        await second.stop()

        assert (await send(third, "jam"))[1] == {"items": ["tea", "milk", "jam"], "from": 1}

    @pytest.mark.parametrize("how", ["call", "local call", "event", "job", "operation"])
    async def test_old_home_passes_a_newer_state_on(self, cluster, store, how):
        caller, first = await cluster.host(), await start(cluster, Second, store)
        agents = [AgentId("cart", str(number)) for number in range(30)]
        await within(asyncio.gather(*(send(caller, "tea", agent) for agent in agents)))
        await first.stop()
        old, _ = await start(cluster, Old, store), await start(cluster, Second, store)
        [agent] = agents_at(old)
        for item in "ab":
            if how == "event":
                await caller.publish_message(item, TopicId("orders", agent.key))
            elif how == "job":
                await within((await caller.submit(item, agent)).result())
            elif how == "operation":
                saved = await within(old.agent_save_state(agent))
                await within(caller.agent_load_state(agent, {"items": [*saved["items"], item]}))
            else:
                await send(old if how == "local call" else caller, item, agent)
        await eventually(lambda: not node_of(caller).unfinished_events)

        assert await send(caller, "last", agent) == ["Second", {"items": ["tea", "a", "b", "last"]}]
        assert [row.error for row in (await old.stats()).handled if row.error] == []

    async def test_rollback_raises_until_a_host_can_load_the_state(self, cluster, state):
        caller, second = await cluster.host(), await start(cluster, Second, state)
        await send(caller, "tea")
        await start(cluster, Old, state)
        await second.stop()
        with pytest.raises(StateError, match=r"version 2.*version 1") as raised:
            await send(caller, "lost")
        await start(cluster, Second, state)

        assert (raised.value.executed, raised.value.stored_version, raised.value.host_version) == (False, 2, 1)
        assert await send(caller, "milk") == ["Second", {"items": ["tea", "milk"]}]

    @pytest.mark.parametrize("migrate", [lambda state, _: state["items"].clear(), lambda state, _: state["missing"]])
    async def test_failed_migration_leaves_the_state_untouched(self, cluster, state, migrate):
        old = await start(cluster, Old, state)
        await send(old, "tea")
        broken = await start(cluster, persistent(version=2, migrate=migrate)(type("Broken", (Old,), {})), state)
        await old.stop()
        with pytest.raises(StateVersionError, match="from version 1 to 2"):
            await send(broken, "lost")
        old = await start(cluster, Old, state)
        await broken.stop()

        assert await send(old, "milk") == ["Old", {"items": ["tea", "milk"]}]

    async def test_migrate_may_be_async_and_gets_the_value_of_a_removed_enum(self, cluster, store, monkeypatch):
        async def upgrade(state, version):
            return {**state, "size": state["size"][0]}

        monkeypatch.setitem(globals(), "Size", enum.Enum("Size", {"LARGE": "large"}, module=__name__))
        old = await start(cluster, Old, store)
        await within(old.agent_load_state(ANN, {"items": [], "size": globals()["Size"].LARGE}))
        await old.close()
        monkeypatch.setitem(globals(), "Size", enum.Enum("Size", {"L": "l"}, module=__name__))
        new = await start(cluster, persistent(version=2, migrate=upgrade)(type("New", (Old,), {})), store)

        assert (await send(new, "tea"))[1]["size"] == "l"

    async def test_subclass_inherits_the_version(self, cluster):
        caller = await cluster.host()
        await start(cluster, persistent(every_s=5)(type("Lazy", (Second,), {})))

        assert caller.peers()[0].hosted[0].state_version == 2

    @pytest.mark.parametrize(
        "options",
        [
            {"version": 0},
            {"version": "2"},
            {"version": True},
            {"migrate": print},
            {"version": 2, "migrate": 3},
            {"version": 2, "migrate": len},
        ],
    )
    def test_invalid_options_are_refused(self, options):
        with pytest.raises(ConfigError, match=r"version|migrate"):
            persistent(**options)


class TestDrain:
    @staticmethod
    def chat(gates: asyncio.Queue):
        @concurrency(per_agent=1)
        class Chat(Old):
            @rpc
            async def on_turn(self, message: int, ctx: MessageContext) -> int:
                gates.put_nowait(gate := asyncio.Event())
                await gate.wait()
                return message

            @interleave
            @rpc
            async def on_status(self, message: bool, ctx: MessageContext) -> bool:
                return message

        return Chat

    @pytest.mark.parametrize("local", [False, True])
    async def test_busy_agent_answers_while_a_queued_call_waits_for_the_next_host(self, cluster, monkeypatch, local):
        monkeypatch.setattr("zmqagents.protocol.agents.migration.PATIENCE_S", 0.5)
        gates = asyncio.Queue()
        caller = await cluster.host(discovery_timeout_s=1)
        old = await start(cluster, self.chat(gates), drain_timeout_s=NEVER_S, discovery_timeout_s=1)
        turns = [asyncio.create_task(caller.send_message(number, ANN)) for number in (1, 2)]
        first = await within(gates.get())
        await start(cluster, self.chat(gates))
        stopping = asyncio.create_task(old.stop())
        migrations = node_of(old).agents.migrations._migrations
        await eventually(lambda: migrations and not migrations["cart/ann"].calls)
        migrations["cart/ann"].toggle_at_s += NEVER_S

        assert await send(old if local else caller, message=True)
        first.set()
        (await within(gates.get())).set()
        assert await within(asyncio.gather(*turns, stopping)) == [1, 2, None]

    async def test_queue_of_a_busy_agent_does_not_delay_a_new_class(self, cluster):
        gates = asyncio.Queue()
        caller, old = await cluster.host(), await start(cluster, self.chat(gates))
        calls = [asyncio.create_task(caller.send_message(1, ANN))]
        first = await within(gates.get())
        await start(cluster, type("Both", (self.chat(gates), New), {}))
        calls += [asyncio.create_task(caller.send_message(message, ANN)) for message in (Refund("tea"), "later")]
        await eventually(lambda: len(lifecycle_of(old).running.limiter.pools["cart"].queued) == 1)
        first.set()

        assert [response[0] for response in (await within(asyncio.gather(*calls)))[1:]] == ["Both", "Both"]

    async def test_handlers_that_end_one_by_one_do_not_extend_the_drain(self, cluster):
        gates = asyncio.Queue()
        caller, old = await cluster.host(), await start(cluster, self.chat(gates), drain_timeout_s=0.5)
        turns = asyncio.gather(
            *(caller.send_message(1, AgentId("cart", str(number))) for number in range(40)), return_exceptions=True
        )
        await eventually(lambda: gates.qsize() == 40)
        await start(cluster, self.chat(gates))
        stopping = asyncio.create_task(old.stop())
        while not gates.empty() and not (await asyncio.wait([stopping], timeout=0.1))[0]:
            gates.get_nowait().set()
        await within(stopping)

        assert (await within(turns)).count(1) < 20

    async def test_handoff_of_idle_states_outlasts_the_drain_while_it_progresses(self, cluster):
        lock = asyncio.Lock()

        class Slow(Old):
            async def save_state(self):
                async with lock:
                    await asyncio.sleep(0.1)
                return self.state

        old, agents = await start(cluster, Slow, drain_timeout_s=1), [AgentId("cart", str(n)) for n in range(25)]
        await asyncio.gather(*(send(old, "tea", agent) for agent in agents))
        new = await start(cluster, Old)
        await within(old.stop())

        assert [(await send(new, "milk", agent))[1]["items"] for agent in agents] == [["tea", "milk"]] * 25
