"""Persisted states: what is committed before a response is sent, and who may write."""

from __future__ import annotations

import asyncio
import json
import logging
import re
from collections.abc import Mapping
from typing import Any

import pytest
from autogen_core import AgentId, DefaultTopicId, MessageContext, default_subscription, message_handler

from tests.support.agents import Counter, agent
from tests.support.clusters import eventually, instance_of, joined_peers, node_of, within
from tests.support.internals import registry_of
from tests.support.messages import Number
from tests.unit.runtime.activations.faulty_store import FaultyStore
from tests.unit.runtime.wired import WiredCluster
from zmqagents import PolicyConflictError, StateError, persistent, placement
from zmqagents.state import Row

COUNTER = agent("counter")


@pytest.fixture
def store() -> FaultyStore:
    return FaultyStore()


def kept(store: FaultyStore, key: str = "counter/default") -> Any:
    """The state that the store has."""
    value = store.rows_by_key[key].value
    return None if value is None else json.loads(value)


class TestDurability:
    async def test_response_waits_for_the_commit(self, wired: WiredCluster, store: FaultyStore) -> None:
        host = await wired.host(Counter, state=store)
        store.gate.clear()
        call = asyncio.ensure_future(host.send_message(Number(1), COUNTER))
        await eventually(lambda: "counter/default" in registry_of(host).catalog.instances)
        await asyncio.sleep(0)
        assert not call.done()
        store.gate.set()
        assert await within(call) == Number(1)
        assert kept(store) == {"total": 1}

    async def test_state_that_has_not_changed_is_not_written(self, wired: WiredCluster, store: FaultyStore) -> None:
        host, caller = await wired.pair(Counter, state=store)
        for runtime in (host, caller):
            assert await within(runtime.send_message(Number(1), COUNTER))
        written = len(store.written)
        assert await within(caller.send_message(Number(0), COUNTER)) == Number(2)
        assert len(store.written) == written == 2

    async def test_state_in_the_spaced_form_counts_as_unchanged(self, wired: WiredCluster, store: FaultyStore) -> None:
        store.rows_by_key["counter/default"] = Row("counter/default", 1, b'{"total": 2}')
        host = await wired.host(Counter, state=store)
        assert await within(host.send_message(Number(0), COUNTER)) == Number(2)
        assert store.written == []
        await within(host.send_message(Number(1), COUNTER))
        assert store.rows_by_key["counter/default"].value == b'{"total":3}'

    async def test_concurrent_calls_share_a_commit(self, wired: WiredCluster, store: FaultyStore) -> None:
        host = await wired.host(Counter, state=store)
        await within(host.send_message(Number(1), COUNTER))
        calls = [host.send_message(Number(1), COUNTER) for _ in range(100)]
        assert max((await within(asyncio.gather(*calls))), key=lambda number: number.value) == Number(101)
        assert len(store.written) < 10

    async def test_many_agents_are_saved_in_slices(
        self, wired: WiredCluster, store: FaultyStore, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr("zmqagents.runtime.activations.state_manager.SAVES", 7)
        host = await wired.host(Counter, state=store)
        agents = [agent("counter", str(number)) for number in range(50)]
        await within(asyncio.gather(*(host.send_message(Number(2), one) for one in agents)))
        assert max(map(len, store.commits)) <= 7
        assert [kept(store, str(one)) for one in agents] == [{"total": 2}] * 50

    async def test_killed_host_loses_no_confirmed_call(self, wired: WiredCluster, store: FaultyStore) -> None:
        first = await wired.host(Counter, state=store)
        second, caller = await wired.host(Counter, state=store), await wired.host()
        await eventually(lambda: joined_peers(caller) == joined_peers(first) == joined_peers(second) == 2)
        agents = [agent("counter", str(number)) for number in range(10)]
        for one in agents:
            assert await within(caller.send_message(Number(3), one)) == Number(3)
        wired.kill(first)
        await eventually(lambda: joined_peers(caller) == 1)  # a call that is on its way to it now may end with PeerLost
        for one in agents:
            assert await within(caller.send_message(Number(1), one)) == Number(4)

    async def test_handler_that_raises_leaves_its_changes(self, wired: WiredCluster, store: FaultyStore) -> None:
        host = await wired.host(Clumsy, state=store)
        with pytest.raises(KeyError):
            await within(host.send_message(Number(5), agent("clumsy")))
        assert kept(store, "clumsy/default") == {"total": 5}

    async def test_event_is_done_once_its_state_is_committed(self, wired: WiredCluster, store: FaultyStore) -> None:
        host, publisher = await wired.pair(Listener, state=store)
        store.gate.clear()
        await within(publisher.publish_message(Number(2), DefaultTopicId()))
        await eventually(lambda: "listener/default" in registry_of(host).catalog.instances)
        assert node_of(publisher).unfinished_events == 1
        store.gate.set()
        await eventually(lambda: node_of(publisher).unfinished_events == 0)
        assert kept(store, "listener/default") == {"total": 2}

    async def test_restarted_runtime_resumes_from_the_store(self, wired: WiredCluster, store: FaultyStore) -> None:
        host = await wired.host(Counter, state=store)
        await within(host.send_message(Number(1), COUNTER))
        await within(host.stop())
        other = await wired.host(Counter, state=store)
        assert await within(other.send_message(Number(1), COUNTER)) == Number(2)
        await within(other.stop())
        await within(host.start())
        assert await within(host.send_message(Number(1), COUNTER)) == Number(3)


class TestFaults:
    async def test_unavailable_store_is_a_state_error_and_the_agent_recovers(
        self, wired: WiredCluster, store: FaultyStore, caplog: pytest.LogCaptureFixture
    ) -> None:
        host, caller = await wired.pair(Counter, state=store)
        assert await within(caller.send_message(Number(1), COUNTER)) == Number(1)
        store.data.is_away = True
        with caplog.at_level(logging.ERROR, "zmqagents"):
            for _ in range(3):
                with pytest.raises(StateError, match="it is away"):
                    await within(caller.send_message(Number(1), COUNTER))
        assert caplog.text.count("the state store is failing") == 1
        store.data.is_away = False
        assert await within(host.send_message(Number(1), COUNTER)) == Number(2)

    async def test_commit_with_a_lost_response_is_not_treated_as_committed(
        self, wired: WiredCluster, store: FaultyStore
    ) -> None:
        host = await wired.host(Counter, state=store)
        await within(host.send_message(Number(0), COUNTER))
        store.data.lost_answers = 1
        with pytest.raises(StateError, match="ran, but whether its state was committed is unknown") as raised:
            await within(host.send_message(Number(1), COUNTER))
        assert (raised.value.executed, raised.value.committed) == (True, None)
        assert await within(host.send_message(Number(0), COUNTER)) == Number(1)  # it was written all the same

    async def test_remote_caller_can_test_what_happened(self, wired: WiredCluster, store: FaultyStore) -> None:
        _, caller = await wired.pair(Clumsy, state=store)
        with pytest.raises(StateError) as raised:
            await within(caller.send_message(Number(13), agent("clumsy")))
        assert (raised.value.executed, raised.value.committed) == (True, False)

    async def test_state_that_cannot_be_saved_ends_the_instance(
        self, wired: WiredCluster, store: FaultyStore, caplog: pytest.LogCaptureFixture
    ) -> None:
        host = await wired.host(Clumsy, state=store)
        clumsy = agent("clumsy")
        assert await within(host.send_message(Number(1), clumsy)) == Number(1)
        with caplog.at_level(logging.CRITICAL), pytest.raises(StateError, match=r"save_state\(\) failed.*no more"):
            await within(host.send_message(Number(13), clumsy))
        assert await within(host.send_message(Number(1), clumsy)) == Number(2)

    async def test_state_over_the_limit_is_a_state_error(
        self, wired: WiredCluster, store: FaultyStore, caplog: pytest.LogCaptureFixture
    ) -> None:
        host = await wired.host(Counter, state=store, max_message_bytes=20)
        with caplog.at_level(logging.CRITICAL), pytest.raises(StateError, match="over max_message_bytes=20"):
            await within(host.send_message(Number(10**12), COUNTER))

    async def test_state_that_cannot_be_loaded_stays_and_its_caller_learns_why(
        self, wired: WiredCluster, store: FaultyStore
    ) -> None:
        host = await wired.host(Counter, state=store)
        store.rows_by_key["counter/default"] = Row("counter/default", 1, b'{"sum": 3}')
        for _ in range(2):
            with pytest.raises(KeyError, match="total"):
                await within(host.send_message(Number(1), COUNTER))
        assert kept(store) == {"sum": 3}

    async def test_event_is_handled_again_if_its_state_was_not_committed(
        self, wired: WiredCluster, store: FaultyStore, caplog: pytest.LogCaptureFixture
    ) -> None:
        host = await wired.host(Listener, state=store)
        store.data.is_away = True
        await within(host.publish_message(Number(2), DefaultTopicId()))
        await eventually(lambda: "the state store is failing" in caplog.text)
        store.data.is_away = False
        await eventually(lambda: "listener/default" in store.rows_by_key and kept(store, "listener/default"))
        assert kept(store, "listener/default") == {"total": 2}

    async def test_event_whose_state_cannot_be_committed_is_dead_lettered(
        self, wired: WiredCluster, store: FaultyStore, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        host, publisher = await wired.pair(Listener, state=store)
        monkeypatch.setattr(Listener, "save_state", lambda _: 1 / 0)
        await within(publisher.publish_message(Number(2), DefaultTopicId()))
        await eventually(lambda: host.dead_letters_count == 1)
        await eventually(lambda: node_of(publisher).unfinished_events == 0)


class TestFencing:
    async def test_older_activation_cannot_write(self, wired: WiredCluster, store: FaultyStore) -> None:
        host = await wired.host(Counter, state=store)
        await within(host.send_message(Number(1), COUNTER))
        old = instance_of(host, "counter/default")
        await store.claim(["counter/default"])  # as another process does that takes the agent over
        with pytest.raises(StateError, match="another process has taken the agent over"):
            await within(host.send_message(Number(1), COUNTER))
        assert await within(host.send_message(Number(1), COUNTER)) == Number(2)
        assert instance_of(host, "counter/default") is not old

    async def test_commit_after_forget_names_that_cause(self, wired, store):
        host = await wired.host(Counter, state=store)
        await within(host.send_message(Number(5), COUNTER))
        await store.forget(["counter/default"])
        with pytest.raises(StateError, match="its stored state was forgotten"):
            await within(host.send_message(Number(1), COUNTER))
        assert await within(host.send_message(Number(1), COUNTER)) == Number(1)

    async def test_process_that_was_frozen_answers_from_the_store(
        self, wired: WiredCluster, store: FaultyStore, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        host = await wired.host(Counter, state=store)
        await within(host.send_message(Number(1), COUNTER))
        [row] = await store.claim(["counter/default"])
        store.rows_by_key[row.key] = row._replace(value=b'{"total": 7}')
        monkeypatch.setattr("zmqagents.runtime.activations.state_manager.FRESH_S", 0.0)
        assert await within(host.send_message(Number(0), COUNTER)) == Number(7)

    async def test_hosts_with_different_stores_are_named_and_get_no_calls(self, wired: WiredCluster) -> None:
        one = await wired.host(Counter, state=FaultyStore(), instance_id="one")
        two = await wired.host(Counter, instance_id="two")
        await eventually(lambda: joined_peers(one) == joined_peers(two) == 1)
        with pytest.raises(PolicyConflictError, match=r"are stored .* the same setting `state`") as refused:
            await within(one.send_message(Number(1), COUNTER))
        assert re.search(r"in store '\w+' by one", str(refused.value))
        assert "in memory by two" in str(refused.value)


class TestMoves:
    async def test_agents_of_a_leaving_host_resume_from_the_store(
        self, wired: WiredCluster, store: FaultyStore
    ) -> None:
        leaving = await wired.host(Counter, state=store)
        agents = [agent("counter", str(number)) for number in range(20)]
        for one in agents:
            await within(leaving.send_message(Number(1), one))
        staying = await wired.host(Counter, state=store)
        await eventually(lambda: joined_peers(leaving) == 1)
        instance_of(leaving, "counter/3").total = 100  # changed by no handler
        await within(leaving.stop())
        totals = [(await within(staying.send_message(Number(0), one))).value for one in agents]
        assert sorted(totals) == [1] * 19 + [100]

    async def test_states_migrate_with_their_agents_if_the_store_is_unavailable(
        self, wired: WiredCluster, store: FaultyStore
    ) -> None:
        leaving = await wired.host(Counter, state=store)
        await within(leaving.send_message(Number(1), COUNTER))
        staying = await wired.host(Counter, state=store)
        await eventually(lambda: joined_peers(leaving) == 1)
        instance_of(leaving, "counter/default").total = 5
        store.data.is_away = True
        await within(leaving.stop())
        store.data.is_away = False
        assert await within(staying.send_message(Number(1), COUNTER)) == Number(6)

    async def test_idle_agent_leaves_memory_and_comes_back(self, wired: WiredCluster, store: FaultyStore) -> None:
        host, caller = await wired.pair(Counter, state=store, idle_s=0.05)
        await within(caller.send_message(Number(1), COUNTER))
        agents = registry_of(host).catalog
        await eventually(lambda: not agents.instances and not len(node_of(host).agents.activations))
        assert await within(caller.send_message(Number(1), COUNTER)) == Number(2)


class TestPersistenceOptions:
    async def test_lazy_class_applies_a_retried_message_once(self, wired, store):
        host, caller = await wired.pair(Lazier, state=store)
        for runtime in (host, caller, host):
            assert await within(runtime.send_message(Number(1), agent("lazier"), message_id="m")) == Number(1)

    async def test_lazy_class_answers_at_once_and_is_written_later(
        self, wired: WiredCluster, store: FaultyStore
    ) -> None:
        host = await wired.host(Lazy, state=store)
        store.gate.clear()
        assert await within(host.send_message(Number(1), agent("lazy"))) == Number(1)
        store.gate.set()
        await eventually(lambda: kept(store, "lazy/default") == {"total": 1})

    async def test_last_change_of_a_lazy_class_is_written_by_stop(
        self, wired: WiredCluster, store: FaultyStore
    ) -> None:
        host = await wired.host(Lazier, state=store)
        await within(host.send_message(Number(1), agent("lazier")))
        await within(host.stop())
        assert kept(store, "lazier/default") == {"total": 1}

    @pytest.mark.parametrize("cls", ["Forgetful", "Spread"])
    async def test_class_that_opts_out_has_no_row(self, wired: WiredCluster, store: FaultyStore, cls: str) -> None:
        host = await wired.host(globals()[cls], state=store)
        assert await within(host.send_message(Number(1), agent(cls.lower()))) == Number(1)
        assert not store.rows_by_key

    async def test_registered_instance_is_persisted(self, wired: WiredCluster, store: FaultyStore) -> None:
        for total in (1, 2):
            runtime = wired.make(state=store)
            await runtime.register_agent_instance(Counter(), AgentId("pinned", "one"))
            await within(runtime.start())
            assert await within(runtime.send_message(Number(1), AgentId("pinned", "one"))) == Number(total)
            await within(runtime.close())


class Clumsy(Counter):
    """Raises after it has counted 5; can't be saved with 13 or more."""

    @message_handler
    async def on_number(  # type: ignore[override]  # AutoGen types a handler by its class
        self, message: Number, ctx: MessageContext
    ) -> Number:
        self.total += message.value
        if message.value == 5:
            raise KeyError("five")
        return Number(self.total)

    async def save_state(self) -> Mapping[str, Any]:
        if self.total >= 13:
            raise ValueError("no more")
        return {"total": self.total}


@default_subscription
class Listener(Counter):
    """Counts events."""


@persistent(every_s=0.05)
class Lazy(Counter):
    """May forget the last moments."""


@persistent(every_s=3_600)
class Lazier(Counter):
    """May forget the last hour."""


@persistent(False)
class Forgetful(Counter):
    """Keeps nothing."""


@placement("random")
class Spread(Counter):
    """Lives everywhere, so it has no single state."""


async def test_killed_process_without_a_store_is_reported_to_lose_its_states(
    wired: WiredCluster, caplog: pytest.LogCaptureFixture
) -> None:
    lost, other = await wired.pair(Counter, instance_id="lost")
    with caplog.at_level(logging.WARNING, "zmqagents"):
        wired.kill(lost)
        await eventually(lambda: "with it the state of its agents of type counter" in caplog.text)
    assert not other.peers()
