"""``forget`` releases a registered instance, and a registration that doesn't fit into the record raises."""

import asyncio

import pytest
from autogen_core import (
    AgentId,
    DefaultSubscription,
    MessageContext,
    RoutedAgent,
    TopicId,
    TypeSubscription,
    message_handler,
)
from autogen_core.exceptions import UndeliverableException

from tests.support.clusters import eventually, node_of, within
from tests.support.mistakes import UNANNOUNCED, messages_named
from tests.support.timeouts import NEVER_S
from zmqagents.errors import LocalProtocolError, RegistrationLimitError
from zmqagents.runtime.cluster import presence

ANN = AgentId("assistant", "ann")
BOB = AgentId("assistant", "bob")
ANNS_TOPIC = TopicId("ann", "ann")


class Assistant(RoutedAgent):
    def __init__(self):
        super().__init__("Chats")
        self.heard = []

    @message_handler
    async def on_text(self, message: str, ctx: MessageContext) -> list:
        if message == "subscribe":
            await self.runtime.add_subscription(TypeSubscription("news" * 100, self.id.type))
        self.heard.append(message)
        return self.heard

    async def save_state(self):
        return {"heard": self.heard}

    async def load_state(self, state):
        self.heard = state["heard"]


@pytest.fixture(params=["no store", "a store"])
def state(request, tmp_path):
    return {"a store": f"sqlite:{tmp_path / 'state.db'}"}.get(request.param)


# -- forget --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("by", [0, 1], ids=["by its host", "by another process"])
async def test_forget_takes_the_instance_and_its_subscription_out_of_the_record(wired, state, by):
    host, other = runtimes = await wired.pair(state=state)
    for agent in (ANN, BOB):
        await Assistant().register_instance(host, agent)
    await other.send_message("Hello", ANN)
    await runtimes[by].forget(ANN)
    await eventually(lambda: other.peers()[0].pinned == (str(BOB),))
    assert {entry.match for entry in node_of(host).record.subscriptions.values()} == {"bob", "assistant:"}


async def test_forget_releases_an_instance_before_the_start(wired):
    host = wired.make()
    await Assistant().register_instance(host, ANN)
    await host.forget(ANN)
    await host.start()
    assert not node_of(host).record.pinned
    assert await host.recipients(ANNS_TOPIC) == []


@pytest.mark.parametrize("others", [[], [BOB]], ids=["the last instance", "one of two"])
async def test_forget_can_be_repeated_by_any_process_without_a_wait(wired, state, others):
    host = await wired.host(state=state, discovery_timeout_s=NEVER_S)
    callers = [await wired.host(discovery_timeout_s=NEVER_S) for _ in range(2)]
    for agent in (ANN, *others):
        await Assistant().register_instance(host, agent)
    await callers[1].send_message("Hello", ANN)
    for runtime in (callers[0], callers[0], host, host):
        await within(runtime.forget(ANN))
    await eventually(lambda: all(str(ANN) not in peer.pinned for peer in callers[1].peers()))
    await within(callers[1].forget(ANN))


async def test_overlapping_calls_of_forget_all_succeed(wired, state):
    host, other = await wired.pair(state=state, discovery_timeout_s=1)
    await Assistant().register_instance(host, ANN)
    await other.send_message("Hello", ANN)
    await asyncio.gather(*(runtime.forget(ANN) for runtime in (host, other, host, other)))
    assert await host.save_state() == {}


async def test_forget_does_not_claim_success_for_an_instance_whose_process_is_down(wired, tmp_path):
    host = await wired.host(state=f"sqlite:{tmp_path / 'state.db'}")
    caller = await wired.host(discovery_timeout_s=1)
    await Assistant().register_instance(host, ANN)
    await caller.send_message("Hello", ANN)
    await caller.forget(ANN)
    await Assistant().register_instance(host, ANN)
    await caller.send_message("Hello again", ANN)
    await host.stop()
    with pytest.raises(UndeliverableException):
        await caller.forget(ANN)


async def test_forgotten_instance_does_not_hide_its_successor_in_another_process(wired, state):
    hosts = await wired.pair(state=state)
    for host, caller in (hosts, hosts[::-1], hosts):
        await Assistant().register_instance(host, ANN)
        assert await caller.send_message("Hello", ANN) == ["Hello"]
        await host.forget(ANN)
        await eventually(lambda: not caller.peers()[0].pinned)  # noqa: B023


async def test_successor_has_the_subscription_although_it_adds_none(wired):
    host = await wired.host()
    await Assistant().register_instance(host, ANN)
    await host.forget(ANN)
    await host.register_agent_instance(Assistant(), ANN)
    assert await host.recipients(ANNS_TOPIC) == [ANN]


async def test_program_can_remove_its_own_subscription_after_forget(wired):
    host = await wired.host()
    subscription = TypeSubscription(ANN.key, ANN.type)
    await host.register_agent_instance(Assistant(), ANN)
    await host.add_subscription(subscription)
    await host.forget(ANN)
    await host.remove_subscription(subscription.id)
    await host.register_agent_instance(Assistant(), ANN)
    assert await host.recipients(ANNS_TOPIC) == []
    with pytest.raises(ValueError, match="does not exist"):
        await host.remove_subscription(subscription.id)


async def test_default_subscription_outlives_the_instance_named_default(wired):
    host = await wired.host()
    for agent in (AgentId("assistant", "default"), ANN):
        await host.register_agent_instance(Assistant(), agent)
    await host.add_subscription(DefaultSubscription(agent_type="assistant"))
    await host.forget(AgentId("assistant", "default"))
    assert await host.recipients(TopicId("default", "ann")) == [ANN]


# -- a full record -------------------------------------------------------------------------------------------------


@pytest.fixture
def small_record(monkeypatch):
    monkeypatch.setattr(presence, "FULL_BYTES", 8 << 10)


async def fill(register):
    """Call ``register`` with new names until it raises. Returns those that it has accepted, and the error."""
    names = []
    with pytest.raises(RegistrationLimitError) as raised:
        for name in map("session_{}".format, range(5_000)):
            await register(name)
            names.append(name)
    return names, raised.value


def subscribing(runtime):
    return lambda name: runtime.add_subscription(TypeSubscription(name, "assistant"))


@pytest.mark.slow
async def test_every_accepted_subscription_reaches_the_peers_and_the_next_raises(wired, caplog):
    host, other = await wired.pair(Assistant)
    names, error = await fill(lambda name: subscribing(host)(name.ljust(1_000, "x")))
    await eventually(lambda: node_of(other).directory.agent_types(names[-1].ljust(1_000, "x")))
    assert len(names) > 3_900
    assert not isinstance(error, ValueError)  # which register_instance would ignore
    assert all(part in str(error) for part in ("4 MiB", "forget()", "one TypeSubscription"))
    assert not caplog.messages


@pytest.mark.usefixtures("small_record")
async def test_agent_types_and_instances_raise_too(wired):
    host = await wired.host()
    await fill(lambda name: Assistant.register(host, name, Assistant))
    await fill(subscribing(host))
    with pytest.raises(RegistrationLimitError, match="the instance 'assistant/ann'"):
        await host.register_agent_instance(Assistant(), ANN)
    assert await host.save_state() == {}


@pytest.mark.usefixtures("small_record")
async def test_register_instance_raises_until_forget_makes_room(wired):
    host = await wired.host()
    names, _ = await fill(lambda name: Assistant().register_instance(host, AgentId("assistant", name)))
    assert await host.recipients(TopicId(names[-1], "any")) == [AgentId("assistant", "any")]
    for name in names[:5]:
        await host.forget(AgentId("assistant", name))
    await Assistant().register_instance(host, ANN)
    assert await host.recipients(ANNS_TOPIC) == [ANN]


@pytest.mark.usefixtures("small_record")
async def test_team_that_was_collected_makes_room(wired):
    host = await wired.host()
    team = Assistant()  # any object stands for it
    names, _ = await fill(lambda name: host.register_factory(name, Assistant))
    host._team_registered(team, [f"{name}/team" for name in names])
    del team
    await Assistant.register(host, "assistant", Assistant)
    assert await host.send_message("Hello", ANN) == ["Hello"]


@pytest.mark.usefixtures("small_record")
async def test_repeated_subscription_is_still_autogens_error(wired):
    host = await wired.host()
    names, _ = await fill(subscribing(host))
    with pytest.raises(ValueError, match="already exists"):
        await subscribing(host)(names[0])


@pytest.mark.usefixtures("small_record")
async def test_instances_that_are_only_called_work_beyond_the_limit(wired, caplog):
    host, caller = await wired.pair()
    agents = [AgentId("assistant", str(number).ljust(1_000, "x")) for number in range(20)]
    for agent in agents:
        await host.register_agent_instance(Assistant(), agent)
        assert await host.send_message("Hello", agent) == ["Hello"]
    for agent in agents[:-2]:  # among them, all that were announced
        await host.forget(agent)
    assert await caller.send_message("again", agents[-1]) == ["Hello", "again"]
    [warning] = caplog.messages
    assert messages_named(caplog, UNANNOUNCED) == [warning]
    assert all(part in warning for part in ("'assistant'", "forget()"))


@pytest.mark.usefixtures("small_record")
async def test_full_host_refuses_the_subscriptions_of_a_leaving_one(wired, caplog):
    leaving = await wired.host(Assistant)
    await leaving.send_message("subscribe", ANN)
    full = await wired.host(Assistant)
    await fill(subscribing(full))
    await leaving.stop()
    assert "subscriptions added by handlers end with this process" in caplog.text


@pytest.mark.slow
async def test_start_names_the_way_out_if_the_registrations_do_not_fit(wired):
    host = wired.make()
    for number in range(4_200):
        await host.register_agent_instance(Assistant(), AgentId("assistant", str(number).ljust(1_000, "x")))
    with pytest.raises(LocalProtocolError, match=r"no room for all that is registered.*forget\(\)"):
        await host.start()
