"""The harness passes a faithful host, and fails one that differs silently. The agents here are plain functions."""

import asyncio
import logging
from dataclasses import replace

import pytest

from tests.differential.harness import Patterns, compare
from tests.differential.killing import compare_killed
from zmqagents.conversations import Adapter, TurnResponse, TurnResult

pytestmark = pytest.mark.integration


class Script:
    def __init__(self, run):
        self.run = run


class ScriptAdapter(Adapter):
    @classmethod
    def accepts(cls, agent):
        return isinstance(agent, Script)

    async def run(self, turn):
        return TurnResult({}, TurnResponse(await self.agent.run(turn.input.text, turn.step)))


def unhosted(agent):
    async def take(turn):
        return TurnResponse(await agent.run(turn.text, lambda _, function: function()))

    return take


patterns = Patterns(ScriptAdapter, unhosted)


@patterns.add("one", "two", is_killed=True)
def recorded(probe):
    async def run(text, step):
        await step("model", lambda: probe.model(text))
        await asyncio.gather(
            step("pay", lambda: probe.tool("pay", text=text)),
            step("ship", lambda: asyncio.to_thread(probe.tool_sync, "ship", text=text)),
        )
        return text

    return Script(run)


@patterns.add("one", repeats=("pay",), warning="pay is not recorded")
def unrecorded(probe):
    async def run(text, step):
        logging.getLogger("zmqagents").warning("pay is not recorded")
        await probe.tool("pay")
        return text

    return Script(run)


@pytest.mark.parametrize("pattern", patterns, ids=str)
async def test_faithful_or_declared_pattern_passes(pattern):
    await compare(pattern)


async def test_faithful_pattern_passes_through_sigkill(tmp_path):
    await compare_killed(patterns, tmp_path)


@pytest.mark.parametrize(
    ("number", "changes", "message"),
    [
        (1, {"repeats": ()}, "calls were repeated"),
        (1, {"warning": "something else"}, "repeated silently"),
        (0, {"repeats": ("pay",)}, "never repeated"),
    ],
)
async def test_pattern_fails_when_its_declaration_is_wrong(number, changes, message):
    with pytest.raises(AssertionError, match=message):
        await compare(replace(patterns[number], **changes))
