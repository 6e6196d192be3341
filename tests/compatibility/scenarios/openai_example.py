"""Conversations of OpenAI's SDK that a copy of the example adapter of release 0.6.0 has stored."""

import contextlib
import runpy
import subprocess
import tempfile

import pytest

from tests.integration.conversations.shops import as_job
from tests.support.processes import ROOT
from zmqagents.conversations import Conversation, host

RELEASES = ("0.6.0",)
ROLLS_BACK = False

EXAMPLE = "c5f83a5b:examples/other_frameworks/openai_adapter.py"


def example_adapter():
    with tempfile.NamedTemporaryFile(suffix=".py") as file:
        subprocess.run(["git", "show", EXAMPLE], cwd=ROOT, stdout=file, check=True)
        return runpy.run_path(file.name)["OpenAIAgentsAdapter"]


@contextlib.asynccontextmanager
async def shop_of(scene, replies, **options):
    """Yields a conversation for each story, and the model's prompts. The clerk can hand off to billing, which pays."""
    agents = pytest.importorskip("agents")
    from tests.support.openai_provider import Provider

    agents.set_tracing_disabled(disabled=True)
    provider, prompts, runtime = Provider(), [], scene.runtime()

    async def respond(request):
        values = [item.get("output") or item.get("name") or item["content"] for item in request["input"]]
        prompts.append([value if isinstance(value, str) else value[0]["text"] for value in values])
        return f"{scene.half}-{len(prompts)}", replies.pop(0) if replies else "Fine"

    async def pay(amount: int):
        return f"paid {amount}"

    model = agents.OpenAIResponsesModel("scripted", provider.client(respond))
    tools = [agents.function_tool(pay, needs_approval=True)]
    clerk = agents.Agent(
        "clerk", model=model, tools=tools, handoffs=[agents.Agent("billing", model=model, tools=tools)]
    )
    try:
        await host(runtime, clerk, name="shop", **options)
        await runtime.start()
        yield [Conversation(runtime, "shop", story) for story in ("settled", "dismissed", "kept")], prompts
    finally:
        await provider.close()


async def approve(chat):
    return await as_job(chat, answers={request.id: True for request in await chat.pending()})


async def begin(scene):
    from tests.support.openai_provider import call

    replies = [call("transfer_to_billing"), call("pay", amount=7), "Paid", call("pay", amount=8), call("pay", amount=9)]
    async with shop_of(scene, replies, adapter=example_adapter()) as ((settled, *waiting), _):
        await settled.send("Go")
        assert (await approve(settled)).text == "Paid"
        for chat in waiting:
            assert (await chat.send("Go")).requests


async def finish(scene):
    async with shop_of(scene, []) as ((settled, dismissed, kept), prompts):
        await as_job(settled, "Next")
        assert prompts[-1][3:] == ["pay", "paid 7", "Paid", "Next"]
        assert [message.source for message in (await settled.history())[-1].messages] == ["billing"]

        for chat, memory in ((dismissed, []), (kept, ["Go", "[This turn has failed.]"])):
            with pytest.raises(ValueError, match="settle its open requests"):
                await approve(chat)
            await chat.dismiss(keep=chat is kept)
            await as_job(chat, "Next")
            assert prompts[-1] == [*memory, "Next"]
