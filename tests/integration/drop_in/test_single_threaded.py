"""The drop-in ``SingleThreadedAgentRuntime`` is AutoGen's own, unless it is given a cluster."""

import copy
from dataclasses import dataclass

import autogen_core
import pytest
from autogen_core import AgentId, DefaultInterventionHandler, MessageContext, RoutedAgent, rpc

from tests.support.clusters import endpoint_of, new_name, within
from zmqagents import ConfigError, ZmqAgentRuntime
from zmqagents.drop_in import SingleThreadedAgentRuntime

pytestmark = pytest.mark.integration

ANALYST = AgentId("analyst", "default")


@dataclass
class Text:
    text: str


class Analyst(RoutedAgent):
    @rpc
    async def on_text(self, message: Text, ctx: MessageContext) -> Text:
        return Text(f"{message.text} of {self.metadata['description']}")


class Shouting(DefaultInterventionHandler):
    async def on_send(self, message, *, message_context, recipient):
        return Text(message.text.upper())


async def open_session(user, **arguments):
    runtime = SingleThreadedAgentRuntime(**arguments)
    await Analyst.register(runtime, "analyst", lambda: Analyst(user))
    runtime.start()
    return runtime


async def ask(runtime):
    return (await within(runtime.send_message(Text("orders"), ANALYST))).text


@pytest.mark.parametrize("arguments", [{}, {"cluster": None}, {"cluster": None, "state": None}])
async def test_runtimes_without_a_cluster_share_nothing_whatever_the_environment_says(monkeypatch, arguments):
    monkeypatch.setenv("ZMQAGENTS_CLUSTER", new_name())
    sessions = {user: await open_session(user, **arguments) for user in ("ann", "bob")}
    for user, runtime in sessions.items():
        assert isinstance(runtime, autogen_core.SingleThreadedAgentRuntime)
        assert await ask(runtime) == f"orders of {user}"
        await runtime.stop()


async def test_runtime_with_a_cluster_shares_its_agents(cluster):
    caller = await cluster.host()
    runtime = await open_session("ann", cluster=cluster.name, discovery="none", seeds=endpoint_of(caller))
    try:
        assert type(runtime) is ZmqAgentRuntime
        assert await ask(caller) == "orders of ann"
    finally:
        await runtime.stop()


@pytest.mark.parametrize("settings", [{}, {"cluster": new_name(), "discovery": "none"}], ids=["private", "shared"])
async def test_autogens_arguments_apply_in_both_forms(settings):
    runtime = await open_session("ann", intervention_handlers=[Shouting()], **settings)
    try:
        assert await ask(runtime) == "ORDERS of ann"
    finally:
        await runtime.stop()


@pytest.mark.parametrize("name", ["state", "seeds", "broker_url", "exceptions", "on_dead_letter"])
def test_setting_without_a_cluster_is_refused(name):
    with pytest.raises(ConfigError, match=f"{name}= needs a cluster: add cluster="):
        SingleThreadedAgentRuntime(**{name: "anything"})


def test_empty_cluster_name_is_refused():
    with pytest.raises(ConfigError, match="write a name, or None"):
        SingleThreadedAgentRuntime(cluster="")


def test_misspelled_argument_is_refused():
    with pytest.raises(TypeError, match="clutser"):
        SingleThreadedAgentRuntime(clutser="shop")


@pytest.mark.parametrize("name", [None, "shop"])
def test_positional_argument_is_refused_as_in_autogen(name):
    with pytest.raises(TypeError, match="positional"):
        SingleThreadedAgentRuntime([Shouting()], cluster=name)


def test_subclass_keeps_its_own_arguments():
    class Labelled(SingleThreadedAgentRuntime):
        def __init__(self, user, *, cluster):
            super().__init__()
            self.label = f"{user} in {cluster}"

    assert Labelled("ann", cluster="Europe").label == "ann in Europe"


def test_subclass_cannot_join_a_cluster():
    class Mine(SingleThreadedAgentRuntime):
        pass

    with pytest.raises(ConfigError, match="Mine can't join a cluster: derive it from ZmqAgentRuntime"):
        Mine(cluster="shop")


def test_private_runtime_can_be_copied():
    assert type(copy.copy(SingleThreadedAgentRuntime())) is SingleThreadedAgentRuntime
