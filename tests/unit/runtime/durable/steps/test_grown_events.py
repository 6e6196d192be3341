"""An event without a record in the journal is applied once, although its class gains fields before it is repeated."""

import asyncio
import uuid

import pydantic
import pytest
from autogen_core import BaseAgent, TopicId, TypeSubscription

from tests.support.clusters import eventually
from tests.unit.runtime.durable.steps.scripts import ACTOR, Actor, calls, script
from zmqagents import step

CHARGES = TopicId("charges", "ann")


class Account(BaseAgent):
    def __init__(self):
        super().__init__("Counts its events")
        self.count = 0

    async def on_message_impl(self, message, ctx):
        self.count += 1
        calls["applied"] += message != "last"
        calls["last"] += message == "last"

    async def save_state(self):
        return {"count": self.count}

    async def load_state(self, state):
        self.count = state["count"]


def deploy(monkeypatch, **fields):
    charge = pydantic.create_model("Charge", __module__=__name__, euros=(int, ...), **fields)
    monkeypatch.setitem(globals(), "Charge", charge)
    return charge


@pytest.mark.parametrize(
    ("given", "options", "applied"),
    [
        ({}, {}, 1),
        ({}, {"durable": True}, 1),
        ({"note": "gift"}, {"durable": True, "message_id": "charge-17"}, 1),
        ({"note": "gift"}, {"durable": True}, 2),
    ],
    ids=["plain", "durable", "named, with the new field", "another event"],
)
async def test_interrupted_step_publishes_a_grown_event(start_host, kill, monkeypatch, given, options, applied):
    async def charging(agent):
        async def charge():
            await agent.runtime.publish_message(message, CHARGES, **options)
            if calls["charging"] == 1:
                await asyncio.Event().wait()
            await agent.runtime.publish_message("last", CHARGES, durable=True)

        message = messages[-1]
        await step("charge", charge)

    async def start():
        host = await start_host(Actor, Account)
        await host.add_subscription(TypeSubscription("charges", "account"))
        return host

    messages = [deploy(monkeypatch, rate=(float, 1.5))(euros=20)]
    host = await start()
    await host.submit(script(charging), ACTOR)
    await eventually(lambda: calls["applied"])
    await asyncio.sleep(0.1)  # of virtual time, in which the account commits
    kill(host)
    grown = deploy(
        monkeypatch, note=(str, ""), rate=(float, 1.5), id=(uuid.UUID, pydantic.Field(default_factory=uuid.uuid4))
    )
    messages.append(grown(euros=20, **given))
    await start()
    await eventually(lambda: calls["last"])
    assert calls["applied"] == applied
