"""A conversation doesn't forget what its tools have done: each story, in each framework and by each protocol."""

import itertools

import pytest

from tests.integration.conversations.conformance.script import Log
from tests.integration.http.clerks import CLERKS
from tests.integration.http.doors import PROTOCOLS, door_of
from tests.integration.http.stories import STORIES, check_story, facts_in
from zmqagents.conversations import host
from zmqagents.http import user_key

pytestmark = [pytest.mark.integration, pytest.mark.slow]


def cells():
    """Every story meets each protocol with another framework. The other cells are soaks."""
    for (row, story), (column, protocol), (layer, framework) in itertools.product(
        *map(enumerate, (STORIES, PROTOCOLS, CLERKS))
    ):
        is_sampled = (row + column) % len(CLERKS) == layer
        yield pytest.param(story, protocol, framework, marks=() if is_sampled else pytest.mark.soak)


@pytest.fixture
async def client(serve):
    return await serve(conversations=["clerk"])


@pytest.fixture
def log(tmp_path, monkeypatch):
    monkeypatch.setattr(Log, "folder", tmp_path)
    return Log(tmp_path / user_key("ann", "c"))


@pytest.mark.parametrize(("story", "protocol", "framework"), list(cells()))
async def test_next_message_repeats_no_effect_and_all_agree_on_what_happened(
    worker, client, log, story, protocol, framework
):
    timeout_s = 0.2 if story == "expired" else None
    await host(worker, CLERKS[framework](), name="clerk", answer_timeout_s=timeout_s)
    async with door_of(protocol, client) as door:
        await check_story(story, door, log)
        history = (await door.document())["history"]
    kept = [(entry["stopped"], entry.get("failed", False)) for entry in history[1::2] if entry["stopped"]]
    has_failed = story in ("failure", "failed_approval", "overflow", "seen_error")
    assert kept == ([] if story in ("declined", "expired") else [(True, has_failed)])


@pytest.mark.parametrize("protocol", ["ag_ui", "a2a"])
@pytest.mark.parametrize("asks", [False, True])
async def test_failed_turn_shows_its_finished_tools_before_it_is_kept(worker, client, log, protocol, asks):
    await host(worker, CLERKS["pydantic_ai"](), name="clerk")
    async with door_of(protocol, client) as door:
        await door.send("<m1 mail refund fail>" if asks else "<m1 mail fail>")
        if asks:
            await door.decide(True)
        for seen in (await door.page(), await door.reload()):
            assert facts_in(seen, "no effect") == ["<m1", "Receipt-mail", *["Receipt-refund"] * asks]


@pytest.mark.parametrize("is_reloaded", [False, True])
async def test_ag_ui_page_that_ends_with_a_failed_turns_tool_retries_it(worker, client, log, is_reloaded):
    await host(worker, CLERKS["pydantic_ai"](), name="clerk")
    async with door_of("ag_ui", client) as door:
        await door.send("<m1 mail fail>")
        if is_reloaded:
            await door.reload()
        log.add("repaired")
        await door.run()
        assert facts_in(await door.page(), "Answer-m1") == ["<m1", "Receipt-mail", "Answer-m1"]
    assert log.lines().count("did mail") == 1


@pytest.mark.parametrize("protocol", ["ag_ui", "a2a"])
async def test_message_after_a_failed_answer_keeps_it_without_a_dismissal(worker, client, log, protocol):
    await host(worker, CLERKS["pydantic_ai"](), name="clerk")
    async with door_of(protocol, client) as door:
        await door.send("<m1 refund fail>")
        await door.decide(True)
        if protocol == "ag_ui":
            await door.run(ignore=True, add={"id": "m2", "content": "<m2 refund>"})
        else:
            await door.send("<m2 refund>")
        assert facts_in(await door.page(), "Answer-m2") == ["<m1", "Receipt-refund", "<m2", "Answer-m2"]
    assert log.lines().count("did refund") == 1


async def test_kept_a2a_task_stays_failed_also_if_its_message_is_resent(worker, client, log):
    await host(worker, CLERKS["pydantic_ai"](), name="clerk")
    async with door_of("a2a", client) as door:
        await door.send("<m1 mail fail>", messageId="m1")
        failed = door.task
        await door.send("<m2>")
        log.add("repaired")
        await door.send("<m1 mail fail>", messageId="m1")
        tasks = [failed, door.task, await door.call("GetTask", id=failed["id"])]
    assert [(task["id"], task["status"]["state"]) for task in tasks] == [(failed["id"], "TASK_STATE_FAILED")] * 3
    assert log.lines().count("did mail") == 1


@pytest.mark.parametrize("protocol", ["ag_ui", "a2a"])
@pytest.mark.parametrize("story", ["stop", "dismissed"])
async def test_cancellation_rolls_back_if_the_host_keeps_nothing(worker, client, log, protocol, story):
    await host(worker, CLERKS["pydantic_ai"](), name="clerk", keep_failed=False)
    async with door_of(protocol, client) as door:
        await STORIES[story](door, log)
        await door.send("<m2 mail>")
    assert log.lines().count("did mail") == 2


@pytest.mark.parametrize("protocol", ["ag_ui", "a2a"])
async def test_dismissal_rolls_back_a_turn_without_a_finished_tool(worker, client, log, protocol):
    await host(worker, CLERKS["pydantic_ai"](), name="clerk")
    async with door_of(protocol, client) as door:
        await door.send("<m1 refund>")
        await door.dismiss()
        await door.send("<m2>")
    assert facts_in(log.lines()[-1], "call-") == ["<m2"]


@pytest.mark.parametrize("protocol", ["json", "use_chat", "ag_ui", "a2a"])
async def test_failed_turn_is_dropped_if_the_host_keeps_nothing(worker, client, log, protocol):
    await host(worker, CLERKS["pydantic_ai"](), name="clerk", keep_failed=False)
    async with door_of(protocol, client) as door:
        await door.send("<m1 mail fail>")
        await door.send("<m2>")
    assert facts_in(log.lines()[-1], "call-") == ["<m2"]
