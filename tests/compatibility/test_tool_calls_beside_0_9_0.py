"""Release 0.9.0 doesn't journal a tool's calls to agents. Either release continues the other's interrupted tool."""

import json
import uuid

import pytest

from zmqagents import __version__

pytestmark = [pytest.mark.integration, pytest.mark.slow]

SHOP = """
import asyncio, json, pathlib, sys
from tests.integration.conversations import shops
from tests.integration.conversations.conformance.script import Log, call, plan
from tests.support.agents import Counter, agent
from tests.support.messages import Number
from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import Conversation, host, tool_call_key
from zmqagents.runtime.runtime import internals_of

async def main(folder, cluster, action):
    Log.folder, has_paid = pathlib.Path(folder), asyncio.Event()

    async def charge() -> str:
        '''Charges the customer in three ways.'''
        await runtime.send_message(Number(1), agent("counter"))
        await runtime.send_message(Number(10), agent("counter"), message_id=tool_call_key())
        await (await runtime.submit(Number(100), agent("counter"), job_id=tool_call_key())).result()
        has_paid.set()
        if action == "begin":
            await asyncio.Event().wait()
        return "<charged>"

    settings = {"state": f"sqlite:{folder}/state.db", "drain_timeout_s": 0, "strict_replay": True}
    async with ZmqAgentRuntime(cluster=cluster, discovery="none", **settings) as runtime:
        await Counter.register(runtime, "counter", Counter)
        await host(runtime, shops.pydantic_ai([charge]), name="shop")
        turn = await Conversation(runtime, "shop", "ann").submit(plan("Hi", [call("charge")]), turn_id="t")
        await has_paid.wait()
        if action == "begin":
            journal = await internals_of(runtime).journal_of(runtime.job(agent("shop", "ann"), "t"))
            print(sum(len(entry.calls or ()) for entry, _ in journal.entries))
        else:
            text, total = (await turn.result()).text, await runtime.send_message(Number(0), agent("counter"))
            print(json.dumps([text, total.value, (await turn.status()).warnings]))

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.parametrize(("first", "second", "journalled"), [(__version__, "0.9.0", 2), ("0.9.0", __version__, 0)])
def test_interrupted_tool_pays_once_under_strict_replay(python, tmp_path, first, second, journalled):
    arguments = "-c", SHOP, str(tmp_path), uuid.uuid4().hex
    assert int(python(first, *arguments, "begin")) == journalled
    assert json.loads(python(second, *arguments, "finish")) == ["Heard Hi <charged>", 111, []]
