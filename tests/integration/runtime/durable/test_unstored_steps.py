"""A step outside a job is not stored. That is logged where the runtime itself repeats the handler."""

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, TypeSubscription, message_handler

from tests.support.clusters import eventually
from zmqagents import step
from zmqagents.conversations import recorded

pytestmark = pytest.mark.integration
pytest_plugins = ["zmqagents.testing"]

SENDERS = {
    "reminder": lambda runtime, name: runtime.remind(AgentId(name, "1"), "pay"),
    "durable": lambda runtime, name: runtime.publish_message("pay", TopicId("bills", "1"), durable=True),
    "event": lambda runtime, name: runtime.publish_message("pay", TopicId("bills", "1")),
    "call": lambda runtime, name: runtime.send_message("pay", AgentId(name, "1")),
    "job": lambda runtime, name: runtime.submit("pay", AgentId(name, "1")),
}


@pytest.mark.parametrize(("how", "take"), [*((how, step) for how in SENDERS), ("reminder", recorded)])
async def test_step_warns_once_in_the_handler_of_a_reminder_or_durable_event(agent_runtime, caplog, how, take):
    paid = []

    async def pay():
        paid.append(1)

    class Payer(RoutedAgent):
        @message_handler
        async def on_text(self, message: str, ctx: MessageContext) -> None:
            await take("pay", pay)

    name = f"payer_by_{how}_{take.__name__}"
    await Payer.register(agent_runtime, name, lambda: Payer("Pays"))
    await agent_runtime.add_subscription(TypeSubscription("bills", name))
    await agent_runtime.start()
    for _ in range(2):
        await SENDERS[how](agent_runtime, name)
    await eventually(lambda: len(paid) == 2)
    assert caplog.text.count("submit the work as a job") == (how in ("reminder", "durable"))
