"""A tool pays, and then its exception fails the turn: what follows, by each protocol."""

import itertools

import pytest

from tests.integration.conversations.conformance.script import Log
from tests.integration.http.clerks import CLERKS, IN_DOUBT
from tests.integration.http.doors import PROTOCOLS, JsonDoor, UseChatDoor, door_of
from tests.integration.http.stories import facts_in
from zmqagents.conversations import host
from zmqagents.http import user_key

pytestmark = [pytest.mark.integration, pytest.mark.slow]

FRAMEWORKS = [name for name in CLERKS if name != "agentchat"]  # which lets no tool's exception fail a turn


async def message(door, log):
    log.add("bank raises")
    await door.send("<m1 mail>")


async def approved(door, log):
    await door.send("<m1 refund>")
    log.add("bank raises")
    await door.decide(True)


async def dismissal(door, log):
    await approved(door, log)
    await door.dismiss()


async def decline(door, log):
    await approved(door, log)
    if isinstance(door, UseChatDoor):  # its page shows the request as answered, so another client declines
        await JsonDoor.decide(door, False)
        await door.reload()
    else:
        await door.reload()
        await door.decide(False)


def cells():
    """Every story meets each protocol with another framework. The other cells are soaks."""
    for (row, story), (column, protocol), (layer, framework) in itertools.product(
        *map(enumerate, ([message, dismissal, decline], PROTOCOLS, FRAMEWORKS))
    ):
        is_sampled = (row + column) % len(FRAMEWORKS) == layer
        yield pytest.param(story, protocol, framework, marks=() if is_sampled else pytest.mark.soak)


@pytest.fixture
async def client(serve):
    return await serve(conversations=["clerk"])


@pytest.fixture
def log(tmp_path, monkeypatch):
    monkeypatch.setattr(Log, "folder", tmp_path)
    return Log(tmp_path / user_key("ann", "c"))


def payments_in(log):
    return sum(line.startswith("did ") for line in log.lines())


@pytest.mark.parametrize(("story", "protocol", "framework"), list(cells()))
async def test_model_is_told_and_pays_once(worker, client, log, *, story, protocol, framework):
    await host(worker, CLERKS[framework](), name="clerk")
    async with door_of(protocol, client) as door:
        await story(door, log)
        await door.send("<m2 mail refund>")
        assert (payments_in(log), IN_DOUBT in log.lines()[-1]) == (1, True)
        for seen in (await door.page(), await door.reload()):
            assert facts_in(seen, "Answer-m2") == ["<m1", "<m2", "Answer-m2"]
            assert IN_DOUBT not in seen  # that is only for the model
    history = (await client.get("/conversations/clerk/c")).json()["history"]
    answers = [answer for entry in history for answer in (entry["answers"] or {}).values()]
    assert answers == ([] if story is message else [True])
    assert [entry["in_doubt"] for entry in history].count(True) == 2  # the two sides of one turn
