"""Values under ``Any`` between real processes. Two runtimes of one process would know each other's classes."""

import pstats

import pytest
from autogen_core import AgentId, BaseAgent, DefaultSubscription

from tests.support import audits
from tests.support.clusters import eventually, new_name
from tests.support.timeouts import DEADLINE_S
from zmqagents import ZmqAgentRuntime

pytestmark = pytest.mark.integration

KINDS = ["dict", "Audit", "PackedAudit", "CborAudit"]


def details_of(message):
    return message if isinstance(message, dict) else message.details


class Auditor(BaseAgent):
    def __init__(self, heard):
        super().__init__("Keeps what it gets")
        self._heard = heard

    async def on_message_impl(self, message, ctx):
        self._heard.append(details_of(message))


@pytest.fixture
def heard():
    return []


@pytest.fixture
async def order(launch, heard):
    name = new_name()
    async with ZmqAgentRuntime(cluster=name) as runtime:
        runtime.add_message_serializer(audits.SERIALIZERS)
        await runtime.add_subscription(DefaultSubscription(agent_type="auditor"))
        await Auditor.register(runtime, "auditor", lambda: Auditor(heard))
        await launch("free_form", cluster=name)
        await runtime.wait_for_agents("shop", timeout_s=DEADLINE_S)
        yield lambda text: runtime.send_message(text, AgentId("shop", "default"))


@pytest.fixture
def received(order, heard):
    async def receive(action, kind, values):
        heard.clear()
        response = await order(f"{action} {kind} {values}")
        if action == "return":
            return details_of(response)
        assert response is None
        await eventually(lambda: heard)
        return heard[0]

    return receive


async def test_values_of_loaded_classes_arrive_equal_and_of_their_classes(received):
    sent = audits.shared_values()
    for kind in KINDS:
        for action in ("publish", "send", "return"):
            assert repr(await received(action, kind, "shared")) == repr(sent)


async def test_enum_that_the_receiver_lacks_arrives_as_its_value(received):
    for kind in KINDS:
        for action in ("publish", "send", "return"):
            assert await received(action, kind, "enum") == {"status": "paid"}


async def test_event_or_response_has_the_fields_of_a_class_that_the_receiver_lacks(received, caplog):
    fields = {"parcel": {"sizes": [1, 2]}, "all": {frozendict(sizes=(3,))}}
    for kind in KINDS:
        for action in ("publish", "return"):
            assert await received(action, kind, "class") == fields
    assert caplog.text.count("values of the class '__main__:OwnParcel' arrive as plain data") == 1


async def test_call_with_a_class_that_the_receiver_lacks_is_refused_before_it_runs(order, heard):
    assert "details: the class '__main__:OwnParcel' is not part of any message" in await order("send Audit class")
    assert not heard


async def test_peer_cannot_construct_a_loaded_class_outside_the_modules_of_messages(received):
    assert pstats.FunctionProfile  # it is loaded here
    assert type((await received("publish", "Audit", "library"))["profile"]) is dict


async def test_exception_keeps_its_keys_and_tuples(order):
    with pytest.raises(LookupError) as raised:
        await order("raise")
    assert (raised.value.args, raised.value.missing) == ((("B", 4),), {17: (2, 3)})
