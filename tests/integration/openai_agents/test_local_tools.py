"""The calls of shell, patch, custom and computer tools are steps."""

# ruff: noqa: E402

import asyncio
import subprocess

import pytest

agents = pytest.importorskip("agents")

from tests.integration.conversations.histories import chat_with
from tests.integration.openai_agents.coder import KINDS, Coder, local
from tests.integration.openai_agents.test_hosting import RETRY, answer
from tests.support.clusters import eventually, within
from tests.support.openai_provider import call, reasoning
from zmqagents import ReplaceRefusedError
from zmqagents.conversations import FunctionAdapter, ask, tool_call_key
from zmqagents.conversations.closing import NO_RESULT
from zmqagents.conversations.replay.recording import LOST_RESULT
from zmqagents.openai_agents import local_tools

pytestmark = pytest.mark.integration

ASKING = KINDS[:3]


@pytest.fixture
async def coder():
    coder = Coder()
    yield coder
    await coder.provider.close()


def asks_for_b(_context, _arguments, call_id):
    return call_id == "call_b"


async def retried(chat):
    turn = await chat.submit("Go", retry=RETRY)
    await within(turn.result())
    return turn


async def memory_of(coder, chat):
    """The types of the items between the first message and the closing one, with the results of functions."""
    await chat.send("Next")
    items = coder.prompts[-1][1:-2]
    return [item["output"] if item["type"] == "function_call_output" else item["type"] for item in items]


@pytest.mark.parametrize("kind", KINDS)
async def test_retry_gives_the_model_the_stored_output(there, coder, kind, caplog):
    local_tools.logger.forget("workspace-tool-replayed")
    chat = await chat_with(there, coder.agent(local(kind, "a"), local(kind, "b"), 503))
    turn = await retried(chat)
    assert (coder.done, coder.prompts[-1], (await turn.status()).warnings) == (["a", "b"], coder.prompts[-2], ())
    assert caplog.text.count("workspace must outlive an attempt") == 1
    with pytest.raises(ReplaceRefusedError):
        await chat.send("Again", replaces=turn.id)


async def test_function_records_the_local_tools_of_its_agent(there, coder):
    agent = coder.agent([local(kind, kind) for kind in KINDS], 503)

    async def work(text: str):
        return (await agents.Runner.run(agent, text)).final_output

    await retried(await chat_with(there, work, adapter=FunctionAdapter))
    assert sorted(coder.done) == sorted(KINDS)


@pytest.mark.parametrize("kind", KINDS)
async def test_each_call_has_a_key_that_stays_the_same_when_it_runs_again(there, coder, kind):
    async def act(text):
        coder.done.append(tool_call_key())
        return await ask("Password?") if text == "b" else "ok"

    coder.act = act
    chat = await chat_with(there, coder.agent(local(kind, "a"), local(kind, "b")))
    await chat.send("Go")
    await answer(chat, "tea")
    first, second, again = coder.done
    assert first != second == again


RELEASED_KEYS = {
    "shell": "0890f2767bf36b44bc1faaac9af8eb2e",
    "apply_patch": "964df8ceae2c046226c5759eaff1e3a4",
    "custom_tool": "850e6c3e997cb2984e60e18069d04990",
    "local_shell": "8b1f4dc0a6275de975a497531d7e21ef",
    "computer": "622cda4211d8382d47296242d8132c4f",
}
"""A call that one release has begun may run again under the next, so these must never change."""


async def test_keys_are_those_of_earlier_releases(there, coder):
    keys = {}

    async def act(kind):
        keys[kind] = tool_call_key()
        return "ok"

    coder.act = act
    chat = await chat_with(there, coder.agent([local(kind, kind) for kind in KINDS]))
    await within((await chat.submit("Go", turn_id="m1")).result())
    assert keys == RELEASED_KEYS


async def test_error_that_the_model_has_seen_is_replayed(there, coder):
    async def act(text):
        coder.done.append(text)
        raise subprocess.TimeoutExpired(text, 3)

    coder.act = act
    await retried(await chat_with(there, coder.agent(local("shell", "a"), 503)))
    assert (coder.done, coder.prompts[-1]) == (["a"], coder.prompts[-2])


@pytest.mark.parametrize("kind", ASKING)
async def test_each_approval_runs_one_call(there, coder, kind):
    chat = await chat_with(there, coder.agent(*(local(kind, text) for text in "abc"), needs_approval=True))
    await chat.send("Go")
    responses = [await answer(chat, value) for value in (True, False, True)]
    assert (coder.done, responses[-1].text) == (["a", "c"], "Fine")


@pytest.mark.parametrize("kind", ASKING)
async def test_rule_decides_once_for_each_call(there, coder, kind):
    agent = coder.agent(local(kind, "a"), local(kind, "b"), needs_approval=lambda *_: bool(coder.done))
    chat = await chat_with(there, agent)
    await chat.send("Go")
    assert ((await answer(chat, True)).text, coder.done) == ("Fine", ["a", "b"])


@pytest.mark.parametrize("kind", ASKING)
async def test_declined_call_does_not_run_after_its_rule_is_turned_off(there, coder, kind):
    chat = await chat_with(there, agent := coder.agent(local(kind, "a"), needs_approval=True))
    await chat.send("Go")
    agent.tools[KINDS.index(kind)].needs_approval = False
    assert ((await answer(chat, False)).text, coder.done) == ("Fine", [])


@pytest.mark.parametrize(
    ("replies", "memory"),
    [
        ([local("shell", "a"), local("shell", "b")], ["shell_call", "shell_call_output"]),
        (
            [[reasoning("Hm"), local("shell", "a"), local("shell", "b")]],
            ["reasoning", "shell_call", "shell_call_output"],
        ),
        ([[reasoning("Hm"), local("shell", "b"), local("shell", "a")]], ["function_call", LOST_RESULT]),
    ],
)
async def test_request_shows_its_commands_and_a_dismissal_keeps_the_finished_ones(there, coder, replies, memory):
    chat = await chat_with(there, coder.agent(*replies, needs_approval=asks_for_b))
    [request] = (await chat.send("Go")).requests
    assert request.arguments["action"]["commands"] == ["b"]
    await within(chat.dismiss(keep=True))
    assert (await memory_of(coder, chat), coder.done) == (memory, ["a"])


@pytest.mark.parametrize("is_nested", [False, True])
async def test_stop_keeps_a_finished_call_and_names_the_one_that_is_cut_off(there, coder, is_nested):
    async def act(text):
        coder.done.append(text)
        return "ok" if text == "a" else await asyncio.Event().wait()

    coder.act = act
    agent = coder.agent([local("shell", "a"), local("shell", "b")])
    if is_nested:
        agent = coder.agent(call("delegate", input="Go"), tools=[agent.as_tool("delegate", None)])
    chat = await chat_with(there, agent)
    turn = await chat.submit("Go")
    await eventually(lambda: coder.done == ["a", "b"])
    await within(turn.cancel(keep=True))
    finished = ["function_call", LOST_RESULT] if is_nested else ["shell_call", "shell_call_output"]
    assert await memory_of(coder, chat) == [*finished, "function_call", NO_RESULT]


async def test_hook_gets_the_applications_tool_hosted_and_unhosted(there, coder):
    seen = []

    class Hooks(agents.AgentHooks):
        async def on_tool_start(self, _context, _agent, tool):
            seen.append(tool is agent.tools[0])

    agent = coder.agent(local("shell", "a"), "Done", local("shell", "b"), local("computer", "c"), hooks=Hooks())
    await (await chat_with(there, agent)).send("Go")
    await agents.Runner.run(agent, "Go")
    assert (seen, coder.done) == ([True, True, False], ["a", "b", "c"])
