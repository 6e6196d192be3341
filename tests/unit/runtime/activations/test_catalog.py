"""Agent creation happens once for each id, however many requests arrive."""

from __future__ import annotations

import asyncio

import pytest
from autogen_core import AgentId, BaseAgent, SingleThreadedAgentRuntime

from tests.support.agents import Counter, Echo, agent
from tests.support.clusters import within
from zmqagents.runtime.activations.catalog import Catalog
from zmqagents.runtime.activations.factories import Factories
from zmqagents.runtime.serialization.registry import PayloadRegistry
from zmqagents.runtime.telemetry.event_log import EventLog

KEY = "echo/default"


class SlowFactory:
    """A factory that takes as long as the test wants, and counts."""

    def __init__(self) -> None:
        self.begun = asyncio.Event()
        self.go_on = asyncio.Event()
        self.calls = 0
        self.errors: list[BaseException] = []

    async def __call__(self) -> Echo:
        self.calls += 1
        self.begun.set()
        await self.go_on.wait()
        if self.errors:
            raise self.errors.pop(0)
        return Echo()


@pytest.fixture
def agents() -> Catalog:
    return Catalog(Factories(SingleThreadedAgentRuntime(), EventLog(PayloadRegistry())))


@pytest.fixture
async def slow(agents: Catalog) -> SlowFactory:
    """A slow factory for the type "echo"."""
    factory = SlowFactory()
    agents.add_factory("echo", factory, Echo)
    return factory


async def test_agent_is_created_once_for_concurrent_requests(agents: Catalog, slow: SlowFactory) -> None:
    asking = [asyncio.ensure_future(agents.get(KEY)) for _ in range(5)]
    await within(slow.begun.wait())
    slow.go_on.set()
    made = await within(asyncio.gather(*asking))
    assert slow.calls == 1
    assert all(one is made[0] for one in made)
    assert await agents.get(KEY) is made[0]


async def test_waiters_resume_in_request_order(agents: Catalog, slow: SlowFactory) -> None:
    order: list[int] = []

    async def ask(number: int) -> None:
        await agents.get(KEY)
        order.append(number)

    asking = [asyncio.ensure_future(ask(number)) for number in range(5)]
    await within(slow.begun.wait())
    slow.go_on.set()
    late = asyncio.ensure_future(ask(5))
    await within(asyncio.gather(*asking, late))
    assert order == list(range(6))


async def test_factory_exception_reaches_all_waiters_and_the_next_request_retries(
    agents: Catalog, slow: SlowFactory
) -> None:
    slow.errors.append(PermissionError("not yet"))
    asking = [asyncio.ensure_future(agents.get(KEY)) for _ in range(3)]
    await within(slow.begun.wait())
    slow.go_on.set()
    outcomes = await within(asyncio.gather(*asking, return_exceptions=True))
    assert [type(outcome) for outcome in outcomes] == [PermissionError] * 3
    assert isinstance(await within(agents.get(KEY)), Echo)
    assert slow.calls == 2


async def test_factory_continues_for_other_waiters_if_the_first_is_cancelled(
    agents: Catalog, slow: SlowFactory
) -> None:
    first, *others = [asyncio.ensure_future(agents.get(KEY)) for _ in range(3)]
    await within(slow.begun.wait())
    first.cancel()
    slow.go_on.set()
    made = await within(asyncio.gather(*others))
    assert made[0] is made[1]
    assert slow.calls == 1
    with pytest.raises(asyncio.CancelledError):
        await first


async def test_cancelled_waiter_does_not_affect_the_others(agents: Catalog, slow: SlowFactory) -> None:
    first, second, third = [asyncio.ensure_future(agents.get(KEY)) for _ in range(3)]
    await within(slow.begun.wait())
    second.cancel()
    slow.go_on.set()
    assert await within(first) is await within(third)
    assert slow.calls == 1


@pytest.mark.parametrize("has_moved", [False, True])
async def test_factory_without_waiters_continues_unless_its_agent_has_migrated(agents, slow, has_moved) -> None:
    first = asyncio.ensure_future(agents.get(KEY))
    await within(slow.begun.wait())
    first.cancel()
    await asyncio.wait([first])
    if has_moved:
        agents.remove(KEY)
    slow.go_on.set()
    assert isinstance(await within(agents.get(KEY)), Echo)
    assert slow.calls == 1 + has_moved


async def test_system_exit_of_a_factory_is_an_error_for_the_others_who_wait(agents: Catalog, slow: SlowFactory) -> None:
    slow.errors.append(SystemExit(3))

    async def first() -> type[BaseException]:
        try:
            await agents.get(KEY)
        except SystemExit as error:  # which would end the event loop, if it came out of a task
            return type(error)
        raise AssertionError

    asking = [asyncio.ensure_future(first()), asyncio.ensure_future(agents.get(KEY))]
    await within(slow.begun.wait())
    slow.go_on.set()
    outcomes = await within(asyncio.gather(*asking, return_exceptions=True))
    assert outcomes[0] is SystemExit
    assert isinstance(outcomes[1], RuntimeError)


async def test_agent_of_another_class_than_expected_is_a_value_error(agents: Catalog) -> None:
    agents.add_factory("echo", Counter, Echo)
    with pytest.raises(ValueError, match="expected Echo, got Counter"):
        await agents.get(KEY)


async def test_unregistered_type_is_a_lookup_error(agents: Catalog) -> None:
    with pytest.raises(LookupError, match="echo"):
        await agents.get(KEY)


async def test_pinned_instance_is_found_and_no_other_of_its_type_is_created(agents: Catalog) -> None:
    pinned = Echo()
    await agents.add_instance(pinned, agent("echo", "one"))
    assert await agents.get("echo/one") is pinned
    assert dict(agents.registered_instances) == {"echo/one": AgentId("echo", "one")}
    with pytest.raises(RuntimeError, match="Agent factory was invoked for an agent instance that was not registered"):
        await agents.get("echo/two")


@pytest.mark.parametrize("pinned_first", [True, False])
async def test_type_is_hosted_by_a_factory_or_pinned_and_not_both(agents: Catalog, pinned_first: bool) -> None:
    if pinned_first:
        await agents.add_instance(Echo(), agent("echo", "one"))
        with pytest.raises(ValueError, match="already exists"):
            agents.add_factory("echo", Echo, Echo)
    else:
        agents.add_factory("echo", Echo, Echo)
        with pytest.raises(ValueError, match="cannot be registered to the same type"):
            await agents.add_instance(Echo(), agent("echo", "one"))


async def test_loading_state_creates_missing_agents(agents: Catalog) -> None:
    agents.add_factory("counter", Counter, Counter)
    await agents.load_state({"counter/a": {"total": 1}, "nobody/b": {"total": 2}})
    assert await agents.save_state() == {"counter/a": {"total": 1}}


async def test_close_closes_every_agent(agents: Catalog) -> None:
    closed: list[str] = []

    class Closing(BaseAgent):
        async def on_message_impl(self, message: object, ctx: object) -> None: ...

        async def close(self) -> None:
            closed.append(str(self.id))

    agents.add_factory("closing", lambda: Closing("closes"), None)
    await agents.get("closing/a")
    await agents.get("closing/b")
    await agents.close()
    assert sorted(closed) == ["closing/a", "closing/b"]
