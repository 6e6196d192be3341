"""A deploy changes the classes in a persisted field while a request is open."""

import pytest

from tests.integration.conversations import carts
from tests.integration.conversations.carts import ADD, DEFAULTED, ORDER, REQUIRED, approve
from tests.integration.conversations.conformance.script import Log, call, plan
from tests.integration.conversations.shops import as_call, as_job

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest.fixture
def ordered():
    return []


@pytest.fixture(params=carts.FRAMEWORKS)
def deploy(request, cluster, store, ordered, tmp_path, monkeypatch):
    """Replaces the worker, and returns the conversation and the application's classes."""
    pytest.importorskip(request.param.removeprefix("openai_"))
    monkeypatch.setattr(Log, "folder", tmp_path)
    workers = []

    async def deploy(*release):
        if workers:
            await workers.pop().stop()
        workers.append(await cluster.host(state=store))
        models = carts.deploy(*release)
        return await carts.host_shop(workers[0], request.param, models, ordered), models

    yield deploy
    carts.undeploy()


async def test_approved_tool_finds_the_item_of_a_later_call_that_had_finished_beside_it(deploy, ordered):
    chat, models = await deploy()
    await as_job(chat, plan("hi", [ORDER, ADD]))
    await approve(chat)
    assert ordered == [[models.Item("tea")]]


@pytest.mark.parametrize("release", [("cart_models", DEFAULTED), ("cart_items",)], ids=["new field", "moved"])
async def test_approved_tool_finds_the_stored_items_and_those_of_its_turn(deploy, ordered, release):
    chat, _ = await deploy()
    await as_job(chat, plan("hi", [ADD]))
    await as_job(chat, plan("hi", [ADD], [ADD], [ORDER]))
    chat, models = await deploy(*release)
    await approve(chat)
    assert ordered == [[models.Item("tea")] * 3]


@pytest.mark.parametrize("take", [pytest.param(as_call, marks=pytest.mark.soak), as_job])
@pytest.mark.parametrize("rounds", [[[ADD], [ORDER]], [[ADD, ORDER]], [[ORDER, ADD]], [[call("delegate")]]], ids=str)
async def test_change_that_no_longer_fits_fails_the_answer_until_a_deploy_repairs_that(deploy, ordered, rounds, take):
    chat, _ = await deploy()
    [request] = (await as_job(chat, plan("hi", *rounds))).requests
    chat, _ = await deploy("cart_models", REQUIRED)
    with pytest.raises(Exception, match="change of the persisted field 'cart' can't be restored"):
        await take(chat, answers={request.id: True})
    assert ordered == []
    chat, models = await deploy("cart_models", DEFAULTED)
    await approve(chat)
    assert ordered == [[models.Item("tea")]]


async def test_request_whose_change_no_longer_fits_can_be_dismissed(deploy):
    chat, _ = await deploy()
    await as_job(chat, plan("hi", [ADD], [ORDER]))
    chat, _ = await deploy("cart_models", REQUIRED)
    await chat.dismiss(keep=True)
    assert await chat.pending() == []
