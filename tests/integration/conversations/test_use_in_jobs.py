"""A job that uses a ``Conversation`` outside steps, and is replayed afterwards."""

import asyncio

import pytest

from tests.integration.conversations.functions.clerks import failing_once, outcome_of, submitted
from zmqagents import InputRequiredError, durable_sleep
from zmqagents.conversations import Conversation, FunctionAdapter, ask, host

pytestmark = pytest.mark.integration


@pytest.fixture
async def heard(runtime):
    texts = []

    async def desk(text):
        texts.append(text)
        return await ask("Sure?") if text == "ask" else text

    await host(runtime, desk, adapter=FunctionAdapter)
    return texts


@pytest.fixture
def replayed(runtime, heard):
    """Runs ``use(chat)``, waits, and returns what it gave in each attempt. ``between`` runs once, during the wait."""

    async def run(use, between=None):
        results, has_used = [], asyncio.Event()

        async def handle():
            results.append(await use(Conversation(runtime, "desk", "ann")))
            has_used.set()
            await durable_sleep("rest", 1)

        job = await submitted(runtime, handle)
        await has_used.wait()
        if between is not None:
            await between(Conversation(runtime, "desk", "ann"))
        assert await outcome_of(job) == ("None", [])
        assert len(results) == 2
        return results

    return run


@pytest.mark.parametrize("turn_id", [None, "first"])
async def test_submitted_turn_runs_once(replayed, heard, turn_id):
    async def use(chat):
        turn = await chat.submit("ask", turn_id=turn_id)
        return turn.id, len((await turn.result()).requests), (await chat.history())[0].turn_id

    first, second = await replayed(use)
    assert (first, heard) == (second, ["ask"])
    assert first[0] == first[2]


async def test_sent_turn_runs_once(replayed, heard):
    first, second = await replayed(lambda chat: chat.send("hi"))
    assert (first, heard) == (second, ["hi"])


async def test_retry_finds_the_turn_that_has_no_id(runtime, heard):
    fail = failing_once()

    async def handle():
        chat = Conversation(runtime, "desk", "ann")
        await chat.submit("ask")
        while not await chat.pending():  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        fail()

    assert (await outcome_of(await submitted(runtime, handle)), heard) == (("None", []), ["ask"])


async def test_refused_turn_is_refused_in_the_replay_too(runtime, replayed):
    async def use(chat):
        with pytest.raises(InputRequiredError):
            await chat.submit("hi")

    await Conversation(runtime, "desk", "ann").send("ask")
    assert await replayed(use, lambda chat: chat.dismiss()) == [None, None]


async def test_reads_give_what_they_gave_before_the_conversation_began(replayed):
    async def use(chat):
        return await chat.history(), await chat.pending(), await chat.reset(), (await chat.labels()).title

    async def begin(chat):
        await chat.send("ask")
        await chat.update(title="Tea")

    assert await replayed(use, begin) == [([], [], False, "")] * 2


async def test_replay_undoes_no_later_update(runtime, replayed):
    chat = Conversation(runtime, "desk", "ann")
    await chat.send("hi")
    assert await replayed(lambda own: own.update(title="Old"), lambda own: own.update(title="New")) == [True, True]
    assert (await chat.labels()).title == "New"


async def test_replay_deletes_no_later_turn(runtime, replayed):
    await replayed(lambda chat: chat.delete(), lambda chat: chat.send("hi"))
    assert len(await Conversation(runtime, "desk", "ann").history()) == 2


@pytest.mark.parametrize("keep", [False, True])
async def test_cancelled_turn_is_cancelled_once(replayed, keep):
    async def use(chat):
        turn = await chat.submit("ask")
        await turn.result()
        return await turn.cancel(keep=keep)

    assert await replayed(use) == [True, True]
