"""Clients of release 0.8.0 skip ``cut_off`` and ``citations``, and its workers preserve them in the history."""

import pytest

from tests.support.clusters import eventually, within
from zmqagents.conversations import Citation, Conversation, FunctionAdapter, TurnResponse, host

pytestmark = [pytest.mark.integration, pytest.mark.slow]

CITED = (Citation("Returns", "https://shop.example/returns"), Citation("terms.pdf"))


async def essayist(text):
    return TurnResponse(text, cut_off=True, citations=CITED)


async def test_old_process_reads_and_continues_a_conversation_that_was_cut_off(cluster, launch, package_of, tmp_path):
    state = f"sqlite:///{tmp_path}/state.db"
    caller, worker = await cluster.host(), await cluster.host(state=state)
    await host(worker, essayist, adapter=FunctionAdapter)
    place = {"cluster": cluster.name, "discovery": "none", "listen": "loopback", "seeds": cluster.endpoints()}
    old = await launch("essayist", source=package_of("0.8.0"), runtime={**place, "state": state})
    assert await old.ask("call") == ["one", "two"] * 2

    await worker.close()
    await eventually(lambda: len(caller.peers()) == 1)
    await old.ask("host")
    await within(caller.wait_for_agents("essayist"))
    chat = Conversation(caller, "essayist", "ann")
    assert (await chat.turn("m2").result()).cut_off
    assert not (await chat.send("three")).cut_off
    assert [entry.cut_off for entry in (await chat.history())[1::2]] == [True, True, False]
    assert [entry.citations for entry in (await chat.history())[1::2]] == [CITED, CITED, ()]
