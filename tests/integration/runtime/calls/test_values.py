"""States and secrets on each path that leaves a runtime."""

import datetime as dt
import logging
from decimal import Decimal
from uuid import UUID

import pytest
from autogen_core import MessageContext, RoutedAgent, TopicId, rpc
from pydantic import BaseModel, SecretStr, create_model

from tests.support.agents import agent
from tests.support.clusters import eventually, within
from tests.support.commands import run

pytestmark = pytest.mark.integration

VAULT = agent("vault")
STATE = {"counts": {7: 100}, "seen": {(1, b"\xff")}, "last": (dt.date(2026, 1, 2), UUID(int=1), Decimal("1.10"))}


class Login(BaseModel):
    word: SecretStr


class Vault(RoutedAgent):
    def __init__(self):
        super().__init__("Holds any state")
        self.state = {}

    @rpc
    async def on_login(self, message: Login, ctx: MessageContext) -> Login:
        return message

    async def save_state(self):
        return self.state

    async def load_state(self, state):
        self.state = state


async def test_state_survives_the_operations_and_a_handoff(cluster):
    first, caller = await cluster.pair(Vault)
    await within(caller.agent_load_state(VAULT, STATE))
    await cluster.host(Vault)
    await within(first.wait_for_agents("vault", 2))
    await within(first.stop())
    assert await within(caller.agent_save_state(VAULT)) == STATE


async def test_state_survives_the_store_and_an_export(cluster, tmp_path):
    source, target = f"sqlite://{tmp_path}/source.db", f"sqlite://{tmp_path}/target.db"
    first = await cluster.host(Vault, state=source)
    await within(first.agent_load_state(VAULT, STATE))
    await within(first.stop())
    exported = await run("state", "export", ZMQAGENTS_STATE=source)
    await run("state", "import", "-", text=exported.stdout, ZMQAGENTS_STATE=target)
    second = await cluster.host(Vault, state=target)
    assert await within(second.agent_save_state(VAULT)) == STATE


async def test_secret_arrives_and_is_in_no_log_even_where_its_class_is_unknown(cluster, caplog):
    caplog.set_level(logging.DEBUG)
    _, caller = await cluster.pair(Vault)
    assert await within(caller.send_message(Login(word="made-up"), VAULT)) == Login(word="made-up")
    unknown = create_model("Unheard", word=SecretStr)(word="made-up")
    await within(caller.publish_message(unknown, TopicId("vault:", "default")))
    await eventually(lambda: "Unhandled message" in caplog.text)
    assert "**********" in caplog.text
    assert "made-up" not in caplog.text
