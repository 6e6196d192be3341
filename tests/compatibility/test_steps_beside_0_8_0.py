"""Release 0.8.0 records no local tool of OpenAI's SDK, and knows nothing of what a step's result has lost."""

import json
import sys
import uuid

import pytest

from zmqagents import __version__

pytestmark = [pytest.mark.integration, pytest.mark.slow]

SHELL = """
import asyncio, json, sys
from tests.integration.openai_agents.coder import Coder, local
from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import Conversation, host

async def main(store, cluster, commands):
    coder, warnings = Coder(), []
    async with ZmqAgentRuntime(cluster=cluster, discovery="none", state=store) as runtime:
        await host(runtime, coder.agent(*(local("shell", text) for text in commands), needs_approval=lambda *_: True))
        chat = Conversation(runtime, "coder", "ann")
        if not await chat.pending():
            await chat.send("Go")
        for _ in range(2):
            [request] = await chat.pending()
            turn = await chat.answer({request.id: request.arguments["action"]["commands"] != ["b"]})
            text = (await turn.result()).text
            warnings += (await turn.status()).warnings
    await coder.provider.close()
    print(json.dumps([text, "".join(coder.done), warnings]))

asyncio.run(main(*sys.argv[1:]))
"""

VOTES = """
import asyncio, sys
from collections import Counter, defaultdict
from tests.unit.runtime.durable.steps.scripts import ACTOR, Actor, reach, script
from zmqagents import ZmqAgentRuntime, step, wait_for_signal

async def poll(_):
    votes = await step("votes", lambda: [Counter(tea=int(sys.argv[3]))])
    lossy = await step("lossy", lambda: defaultdict(lambda: 1))
    await wait_for_signal("go")
    return votes, lossy

async def main(store, cluster, votes):
    async with ZmqAgentRuntime(cluster=cluster, discovery="none", state=store) as runtime:
        await Actor.register(runtime, "actor", Actor)
        job = await runtime.submit(script(poll), ACTOR, job_id="poll")
        await reach(job, "waiting")
        if votes == "0":
            await job.signal("go")
            print(await job.result())

asyncio.run(main(*sys.argv[1:]))
"""

DRAFT = """
import asyncio, contextlib, sys
from tests.support.clusters import eventually
from tests.unit.runtime.durable.steps.scripts import ACTOR, Actor, reach, script
from zmqagents import ZmqAgentRuntime, step, wait_for_signal

begun = []

async def write():
    begun.append(True)
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.Event().wait()
    return "half a draft"

async def interrupt(_):
    draft = asyncio.ensure_future(step("write", write))
    await step("review", eventually, lambda: begun)
    draft.cancel()
    await asyncio.wait([draft])
    await wait_for_signal("go")
    return "cancelled" if draft.cancelled() else draft.result()

async def main(store, cluster, action):
    async with ZmqAgentRuntime(cluster=cluster, discovery="none", state=store) as runtime:
        await Actor.register(runtime, "actor", Actor)
        job = await runtime.submit(script(interrupt), ACTOR, job_id="draft")
        await reach(job, "waiting")
        if action == "finish":
            await job.signal("go")
            print(await job.result(), len(begun), [(entry.name, entry.result) for entry in await job.steps()])
        else:
            from zmqagents.runtime.runtime import internals_of
            journal = await internals_of(runtime).journal_of(job)
            print([entry.name for entry in journal.steps if entry.outlasts_cancellation])

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.fixture
def run(python, tmp_path):
    store, cluster = f"sqlite:{tmp_path}/state.db", uuid.uuid4().hex
    return lambda version, program, argument: python(version, "-c", program, store, cluster, argument)


def test_upgrade_runs_the_commands_of_a_waiting_turn_only_once_more(run):
    pytest.importorskip("agents", reason="is installed only from Python 3.11")
    run("0.8.0", SHELL, "abc")
    text, done, [warning] = json.loads(run(__version__, SHELL, "d"))
    assert (text, done) == ("Fine", "acd")
    assert warning.startswith("tool shell call_a runs once more")


def test_rollback_finishes_a_waiting_turn_and_repeats_its_commands(run):
    pytest.importorskip("agents", reason="is installed only from Python 3.11")
    assert json.loads(run(__version__, SHELL, "abc")) == ["", "a", []]
    assert json.loads(run("0.8.0", SHELL, "d"))[:2] == ["Fine", "acacd"]


def test_rollback_reads_nested_values_and_results_with_a_loss(run):
    run(__version__, VOTES, "5")
    assert run("0.8.0", VOTES, "0").strip() == "([Counter({'tea': 5})], {})"


@pytest.mark.skipif(sys.version_info < (3, 11), reason="needs Task.cancelling")
def test_rollback_finishes_a_job_whose_step_has_caught_its_cancellation(run):
    """0.8.0 ignores the mark, so its replay cancels the step, as it does with its own journals."""
    assert run(__version__, DRAFT, "wait").strip() == "['write']"
    assert run("0.8.0", DRAFT, "finish").strip() == "'cancelled' 0 [('review', None), ('write', 'half a draft')]"
