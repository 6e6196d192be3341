"""Libraries that instrument a framework copy and wrap what the adapters rely on. A replay must still skip its calls."""

import pytest

from tests.integration.conversations import metered
from tests.integration.conversations.conformance.script import Log, call, plan
from tests.integration.conversations.shops import as_job
from tests.support.cache import instrumentation
from tests.support.clusters import eventually, within
from zmqagents import Retry
from zmqagents.conversations import Conversation

pytestmark = [pytest.mark.integration, pytest.mark.slow]

INSTRUMENTED = {
    "sentry": ["langgraph", "openai_agents", "pydantic_ai"],
    "logfire": ["agent_framework", "agentchat", "openai_agents", "pydantic_ai"],
    "openinference": ["agent_framework", "agentchat", "langgraph", "openai_agents", "pydantic_ai"],
}
SOAKS = [
    pytest.param(library, framework, order, marks=pytest.mark.soak)
    for library, frameworks in INSTRUMENTED.items()
    for framework in frameworks
    for order in ("before_host", "after_host")
]


@pytest.mark.parametrize(("library", "framework", "variant"), [("sentry", "openai_agents", "short"), *SOAKS])
async def test_approval_crash_and_retry_repeat_no_finished_call(
    *, library, framework, variant, cluster, launch, store, tmp_path
):
    prefix = () if library == "sentry" else ["env", f"PYTHONPATH={instrumentation()}"]
    forker = await launch(
        "instrumented_hosts",
        prefix=prefix,
        library=library,
        framework=framework,
        is_late=variant == "after_host",
        is_short=variant == "short",
    )
    caller = await cluster.host(state=store)
    settings = {"cluster": cluster.name, "discovery": "none", "listen": "loopback", "seeds": cluster.endpoints()}
    chat, log = Conversation(caller, "clerk", "ann"), Log(tmp_path / "ann")

    async def start_worker():
        pid = await forker.ask("fork", settings={**settings, "state": store}, logs=str(tmp_path))
        await within(caller.wait_for_agents("clerk"))
        return pid

    pid = await start_worker()
    rounds = [[call("work", key="a", after="")], [call("refund", order=7)]]
    [request] = (await within(as_job(chat, plan("one", *rounds, hold=2, fail=True)))).requests
    turn = await chat.answer({request.id: True}, retry=Retry(attempts=2, backoff_s=0.01, on=ConnectionError))
    await eventually(lambda: "model one 2" in log.lines())
    await forker.ask("kill", pid=pid)
    await eventually(lambda: not caller.peers())
    log.add("go")
    pid = await start_worker()
    with pytest.raises(Exception, match="the model is down"):
        await within(turn.result())
    log.add("repaired")
    await turn.retry()
    response = await within(turn.result())
    await forker.ask("kill", pid=pid)

    assert response.text == "Heard one <a> <refunded 7>"
    calls = [line for line in log.lines() if line.startswith(("model", "start", "refund"))]
    assert calls == ["model one 0", "start a", "model one 1", "refund 7", *["model one 2"] * 3]
    assert metered.counts(log)[1:] == (3, 2, 2)
    assert "traced" in log.lines()
    assert "model calls, but" not in forker.stderr
