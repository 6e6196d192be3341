"""``ask_all`` calls every subscriber of a topic, and omits none."""

import asyncio
from unittest import mock

import pytest
from autogen_core import (
    AgentId,
    CancellationToken,
    MessageContext,
    RoutedAgent,
    TopicId,
    TypePrefixSubscription,
    TypeSubscription,
    rpc,
)
from autogen_core.exceptions import UndeliverableException

from tests.support.clusters import eventually
from tests.support.internals import lifecycle_of
from tests.unit.runtime.boxes import INDEX, Shard, box, shard, switch_off, taking
from zmqagents import CallTimeoutError, PeerLost, SerializationError, concurrency, current_user, step
from zmqagents.errors import RuntimeNotStartedError
from zmqagents.runtime.cluster.absence_exchange import ABSENT_HOSTS
from zmqagents.runtime.events.recipients import MATCH

A, B = shard("a"), shard("b")


class Custom(TypeSubscription):
    pass


@concurrency(per_agent=1, per_process=1)
class Searcher(RoutedAgent):
    def __init__(self):
        super().__init__("Asks the others")

    async def search(self, message):
        results = await self.runtime.ask_all(message, INDEX, sender=self.id)
        return " ".join(result if isinstance(result, str) else "error" for result in results.values())

    @rpc
    async def on_text(self, message: str, ctx: MessageContext) -> str:
        if message == "user":
            return current_user().id
        return await (step("search", self.search, message) if message == "job" else self.search(message))


def kinds(results):
    return {agent: result if isinstance(result, str) else type(result).__name__ for agent, result in results.items()}


def silence(runtime, operation):
    """Let the runtime never answer an operation."""
    services = lifecycle_of(runtime).running.operations.services

    async def never(*_):
        await asyncio.Event().wait()

    services[operation.code] = services[operation.code]._replace(perform=never, background=True)


async def test_local_and_remote_subscribers_are_called_at_once(wired):
    await box(wired, "b", "c", "b")
    caller = await box(wired, "a")
    with taking(3):
        results = await caller.ask_all(3, INDEX)
    assert list(results.items()) == [(A, "a"), (B, "b"), (shard("c"), "c")]
    assert await caller.ask_all("tea", TopicId("other", "default")) == {}


@pytest.mark.parametrize("failing", ["a", "b"])
async def test_error_of_one_subscriber_is_returned_beside_the_responses(wired, failing):
    await box(wired, "b")
    results = await (await box(wired, "a")).ask_all(f"fail {failing}", INDEX)
    assert kinds(results) == {A: "a", B: "b", shard(failing): "KeyError"}


async def test_deadline_ends_all_calls(wired):
    await box(wired, "b")
    caller = await box(wired, "a", call_timeout_s=1)
    for timeout_s in (None, 2):
        with taking(timeout_s or 1):
            results = await caller.ask_all(9, INDEX, timeout_s=timeout_s)
        assert kinds(results) == {A: "CallTimeoutError", B: "CallTimeoutError"}


@pytest.mark.parametrize("fate", ["died", "left"])
@pytest.mark.parametrize("after_s", [0, 10])
@pytest.mark.parametrize("is_newcomer", [False, True])
async def test_machine_that_is_off_is_an_error_at_once(wired, fate, after_s, is_newcomer):
    caller = await box(wired, "a")
    await switch_off(wired, await box(wired, "b"), caller, fate)
    await asyncio.sleep(after_s)
    if is_newcomer:
        caller = await wired.host()
    with taking(0):
        results = await caller.ask_all("tea", INDEX)
    assert kinds(results) == {A: "a", B: "AgentNotFound"}
    assert isinstance(results[B], UndeliverableException)
    assert f", and {fate}." in str(results[B])
    assert await caller.ask_all("tea", TopicId("other", "default")) == {}
    assert await caller.recipients(INDEX) == [A]


async def test_machine_that_dies_meanwhile_is_an_error(wired):
    caller, other = await box(wired, "a"), await box(wired, "b")
    asyncio.get_running_loop().call_later(1, wired.kill, other)
    with taking(2):
        results = await caller.ask_all(2, INDEX)
    assert results[A] == "a"
    assert isinstance(results[B], PeerLost)


async def test_replaced_workers_cause_no_error(wired):
    caller = await box(wired, "a")
    await switch_off(wired, await box(wired, "container-1", "b"), caller)
    old = await box(wired, "w-1", "b", "dropped", runner="w")
    await box(wired, "w-2", "b", runner="w")
    await switch_off(wired, old, caller, "left")
    assert await caller.ask_all("tea", INDEX) == {A: "a", B: "b"}


async def test_subscriber_whose_type_never_had_a_host_is_an_error(wired):
    caller = await box(wired, "a")
    await caller.add_subscription(TypeSubscription(INDEX.type, "b"))
    with taking(5):
        assert kinds(await caller.ask_all("tea", INDEX)) == {A: "a", B: "AgentNotFound"}


@pytest.mark.parametrize("subscription", [TypePrefixSubscription("ind", "b"), Custom(INDEX.type, "b")])
async def test_other_kinds_of_subscriptions_count_while_their_host_is_up_or_off(wired, subscription):
    caller, other = await box(wired, "a"), wired.make()
    await Shard.register(other, "b", Shard)
    await other.add_subscription(subscription)
    await other.start()
    await caller.wait_for_agents("b")
    assert await caller.ask_all("tea", INDEX) == {A: "a", B: "b"}
    await switch_off(wired, other, caller)
    await asyncio.sleep(10)
    assert kinds(await caller.ask_all("tea", INDEX)) == {A: "a", B: "AgentNotFound"}


async def test_process_that_cannot_evaluate_its_subscriptions_is_an_error(wired):
    other = await wired.host(Shard)
    await other.add_subscription(Custom(INDEX.type, "shard"))
    caller = await box(wired, "a")
    silence(other, MATCH)
    with taking(2):
        results = await caller.ask_all("tea", INDEX, timeout_s=2)
    assert kinds(results) == {A: "a", shard("shard"): "CallTimeoutError"}


async def test_result_that_may_lack_an_absent_subscriber_does_not_seem_complete(wired):
    other = await box(wired, "a")
    silence(other, ABSENT_HOSTS)
    with pytest.raises(CallTimeoutError, match="may have missed a subscriber"):
        await (await wired.host()).ask_all("tea", INDEX, timeout_s=2)


async def test_one_silent_member_does_not_hide_the_absent(wired):
    oldest, witness = await wired.host(), await box(wired, "a")
    await switch_off(wired, await box(wired, "b"), witness)
    silence(oldest, ABSENT_HOSTS)
    with mock.patch("zmqagents.runtime.cluster.absence_exchange.AbsenceExchange.member_changed"):
        caller = await wired.host()
        with taking(0.5):
            assert kinds(await caller.ask_all("tea", INDEX)) == {A: "a", B: "AgentNotFound"}


@pytest.mark.parametrize("how", ["call", "job"])
async def test_handler_asks_all_but_itself(wired, tmp_path, how):
    caller = await box(wired, "a", state=f"sqlite:{tmp_path / 'state.db'}")
    await Searcher.register(caller, "searcher", Searcher)
    await caller.add_subscription(TypeSubscription(INDEX.type, "searcher"))
    await box(wired, "c")
    await switch_off(wired, await box(wired, "b"), caller)
    if how == "job":
        assert await (await caller.submit(how, shard("searcher"))).result() == "a error c"
    else:
        assert await caller.send_message(how, shard("searcher")) == "a error c"


async def test_calls_are_made_for_the_user_and_the_topics_source(wired):
    _, caller = await wired.pair(Searcher)
    await caller.add_subscription(TypeSubscription(INDEX.type, "searcher"))
    assert await caller.ask_all("user", TopicId(INDEX.type, "k"), user="ann") == {AgentId("searcher", "k"): "ann"}


@pytest.mark.parametrize("how", ["token", "task"])
async def test_cancellation_ends_all_calls(wired, how):
    hosts, caller = [await box(wired, name) for name in "ab"], await wired.host()
    token = CancellationToken()
    asking = asyncio.create_task(caller.ask_all(60, INDEX, cancellation_token=token))
    await asyncio.sleep(1)
    (token if how == "token" else asking).cancel()
    with taking(0.5, within_s=0.6):
        await asyncio.wait([asking])
        await eventually(lambda: all(lifecycle_of(runtime).running.is_idle() for runtime in (*hosts, caller)))
    assert asking.cancelled()


@pytest.mark.parametrize(
    ("arguments", "error", "text"),
    [
        ({"topic": "index"}, TypeError, "not a TopicId"),
        ({"topic": TopicId("index", "\ud800")}, SerializationError, "topic source"),
        ({"timeout_s": "5"}, TypeError, "timeout_s"),
        ({"timeout_s": float("nan")}, ValueError, "timeout_s"),
        ({"sender": "me"}, TypeError, "sender"),
        ({"cancellation_token": True}, TypeError, "cancellation_token"),
        ({"user": 7}, TypeError, "user"),
    ],
)
async def test_invalid_argument_is_refused_even_without_subscribers(wired, arguments, error, text):
    with pytest.raises(error, match=text):
        await (await wired.host()).ask_all("tea", **{"topic": INDEX, **arguments})


async def test_runtime_must_be_started(wired):
    with pytest.raises(RuntimeNotStartedError):
        await wired.make().ask_all("tea", INDEX)
