"""Callers that use a hosted agent without RemoteAgent."""

import pytest
from autogen_agentchat.messages import TextMessage
from autogen_core import AgentId
from autogen_core.exceptions import CantHandleException

from tests.conformance.speakers import Speaker
from zmqagents import BlockingClient
from zmqagents.agentchat import RemoteAgent, host

pytestmark = pytest.mark.integration

DESK = AgentId("desk", "ann")


async def test_message_that_is_not_a_turn_is_refused(here, there):
    await host(there, lambda: Speaker("desk"))
    for message in (None, {"text": "hi"}, TextMessage(content="hi", source="user")):
        with pytest.raises(CantHandleException, match="send a string"):
            await here.send_message(message, DESK)
        with pytest.raises(CantHandleException, match="send a string"):
            await (await here.submit(message, DESK)).result()
    assert await here.send_message("hi", DESK) == "desk 1"


def test_remote_agent_refuses_a_blocking_client():
    with pytest.raises(TypeError, match="not BlockingClient"):
        RemoteAgent(BlockingClient(), "desk")
