"""The readers that inspection uses understand the states that conversations write."""

import asyncio
import math

import pytest

from tests.integration.conversations.plain import KeepingAdapter
from zmqagents.conversations import ask, inspection
from zmqagents.runtime.runtime import internals_of

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("remembered", ["plain", math.nan, "\ud800"], ids=ascii)
async def test_title_and_open_request_are_read_whatever_the_state_holds(hosted, there, remembered):
    async def respond(turn):
        turn.remembered.append(remembered)
        return await ask("Which size?") if turn.state else "Hello"

    ann = await hosted(respond, adapter=KeepingAdapter)
    agent = str(await ann.agent_id())

    async def state():
        [row] = await internals_of(there).records().store.rows(agent, "", 1)
        return row.value

    await ann.send("Hi")
    assert inspection.owners_requests(agent, await state()) == []
    await ann.send("Shoes")
    assert [request.text for request in inspection.owners_requests(agent, await state())] == ["Which size?"]
    assert inspection.summary_of(await state())[1] == "Hi"
    saved = await there.agent_save_state(await ann.agent_id())
    assert inspection.summary_of(saved) == inspection.summary_of(await state())


async def test_request_for_the_owner_is_read_beside_one_for_approvers(hosted, there):
    async def respond(turn):
        await asyncio.gather(ask("Which size?"), ask("In stock?", approvers="managers"))

    ann = await hosted(respond)
    agent = str(await ann.agent_id())
    assert len((await ann.send("Shoes", user="ann")).requests) == 2
    [row] = await internals_of(there).records().store.rows(agent, "", 1)
    assert [request.text for request in inspection.owners_requests(agent, row.value)] == ["Which size?"]
    assert inspection.summary_of(row.value)[1] == "Shoes"


@pytest.mark.parametrize("state", [b"", b"{", b"[]", b'{"count":1}', b'{"conversation":["Hi"]}'])
def test_state_of_another_agent_shows_nothing(state):
    assert inspection.summary_of(state) == ("", "", 0)
    assert (inspection.owners_requests("a/1", state), inspection.kept_turns(state)) == ([], set())


@pytest.mark.parametrize("transcript", [None, ["Hi"], {"latest_turns": 7}, {"latest_turns": [{"id": "1"}]}])
def test_damaged_state_in_memory_has_an_empty_summary(transcript):
    assert inspection.summary_of({"conversation": transcript}) == ("", "", 0)
