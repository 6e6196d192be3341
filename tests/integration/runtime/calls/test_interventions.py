"""Intervention handlers and messages from other processes."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys

import pytest
from autogen_core import DefaultInterventionHandler, DropMessage, FunctionCall, TopicId, TypeSubscription
from autogen_core.exceptions import MessageDroppedException
from autogen_core.tool_agent import ToolException

from tests.support.agents import Counter, Echo, agent
from tests.support.clusters import eventually, within
from tests.support.messages import Number, Text
from zmqagents import CallTimeoutError, ConfigError

pytestmark = pytest.mark.integration

TOPIC = TopicId("numbers", "default")

intervening = pytest.mark.parametrize("setting", [None, True])


class Tenfold(DefaultInterventionHandler):
    """Multiplies numbers once it may go on; drops 0, and raises for negative ones."""

    def __init__(self):
        self.seen = []
        self.go_on = asyncio.Event()
        self.go_on.set()

    async def on_send(self, message, **_):
        self.seen.append(message.value)
        if message.value == 1:
            await self.go_on.wait()
        if message.value < 0:
            raise ToolException("id", "denied", "name")
        return Number(message.value * 10) if message.value else DropMessage

    on_publish = on_send


async def guarded(cluster, handler, **settings):
    """A host of the subscribers "counter" and "other" with this handler, and a caller without one."""
    host = await cluster.host(Counter, intervention_handlers=[handler], **settings)
    await Counter.register(host, "other", Counter)
    for agent_type in ("counter", "other"):
        await host.add_subscription(TypeSubscription(TOPIC.type, agent_type))
    return host, await cluster.host()


async def test_tool_host_in_another_process_asks_for_approval_and_terminates(cluster, launch):
    caller = await cluster.host()
    host = await launch("tool_host", cluster=cluster.name, discovery="none", seeds=cluster.endpoints())
    await host.report("started")

    async def run(command, decision):
        message = FunctionCall(command, json.dumps({"command": command}), "run")
        call = asyncio.create_task(caller.send_message(message, agent("tools")))
        await host.report("asked")
        assert await within(caller.send_message(Text("hi"), agent("echo"))) == Text("hi"), "others don't wait"
        await host.tell(decision)
        return await within(call)

    with pytest.raises(ToolException) as denied:
        await run("rm", "deny")
    assert denied.value.content == "denied"
    assert (await run("ls", "approve")).content == "ran ls"
    await caller.publish_message(Text("stop"), TopicId("control", "default"))
    assert (await host.report("stopped"))["ran"] == ["ls"]


@intervening
async def test_incoming_call_is_changed_or_dropped_and_a_local_one_is_seen_once(cluster, setting):
    host, caller = await guarded(cluster, handler := Tenfold(), intervene_incoming=setting)
    assert await caller.send_message(Number(1), agent("counter")) == Number(10)
    with pytest.raises(MessageDroppedException):
        await caller.send_message(Number(0), agent("counter"))
    assert await host.send_message(Number(2), agent("counter")) == Number(30)
    assert handler.seen == [1, 0, 2]


@intervening
async def test_incoming_event_is_seen_once_for_all_its_recipients(cluster, setting):
    host, caller = await guarded(cluster, handler := Tenfold(), intervene_incoming=setting)
    for value in (1, 0, -1, 2, 2):
        await caller.publish_message(Number(value), TOPIC)
    await within(caller.stop_when_idle())
    assert handler.seen == [1, 0, -1, 2, 2]
    assert await host.save_state() == {"counter/default": {"total": 50}, "other/default": {"total": 50}}


@intervening
async def test_slow_decision_is_not_overtaken_at_its_agent(cluster, setting):
    _, caller = await guarded(cluster, handler := Tenfold(), intervene_incoming=setting)
    handler.go_on.clear()
    calls = asyncio.gather(*(caller.send_message(Number(value), agent("counter")) for value in (1, 2)))
    await eventually(lambda: handler.seen)
    await within(caller.send_message(Number(3), agent("other")))
    handler.go_on.set()
    assert await within(calls) == [Number(10), Number(30)]


@pytest.mark.parametrize("is_local", [False, True])
@intervening
async def test_call_that_is_approved_after_its_deadline_does_not_run(cluster, is_local, setting):
    host, caller = await guarded(cluster, handler := Tenfold(), intervene_incoming=setting)
    caller = host if is_local else caller
    handler.go_on.clear()
    with pytest.raises(CallTimeoutError):
        await caller.send_message(Number(1), agent("counter"), timeout_s=0.05)
    await caller.agent_metadata(agent("other"))  # behind the cancellation
    handler.go_on.set()
    assert await within(caller.send_message(Number(2), agent("counter"))) == Number(20)


async def test_incoming_response_is_changed(cluster):
    class Redacting(DefaultInterventionHandler):
        async def on_response(self, message, **_):
            return Text("redacted")

    await cluster.host(Echo)
    caller = await cluster.host(intervention_handlers=[Redacting()])
    assert await caller.send_message(Text("secret"), agent("echo")) == Text("redacted")


class Counting(DefaultInterventionHandler):
    def __init__(self):
        self.seen = []

    async def on_send(self, message, **_):
        self.seen.append("send")
        return message

    async def on_response(self, message, **_):
        self.seen.append("response")
        return message


class Subclass(Counting):
    pass


@pytest.mark.parametrize(
    ("cls", "setting", "at_caller", "at_host"),
    [
        (Counting, None, ["send"], ["response"]),
        (Subclass, None, ["send", "response"], ["send", "response"]),
        (Counting, True, ["send", "response"], ["send", "response"]),
        (Subclass, False, ["send"], ["response"]),
    ],
)
@pytest.mark.parametrize("is_streamed", [False, True])
async def test_only_the_same_class_stands_in_for_a_handler(cluster, cls, setting, at_caller, at_host, is_streamed):
    await cluster.host(Echo, intervention_handlers=[of_host := Counting()], intervene_incoming=setting)
    caller = await cluster.host(intervention_handlers=[of_caller := cls()], intervene_incoming=setting)
    if is_streamed:
        async with caller.stream(Text("hi"), agent("echo")) as parts:
            await parts.answer()
    else:
        await caller.send_message(Text("hi"), agent("echo"))
    assert (of_caller.seen, of_host.seen) == (at_caller, at_host)


SCRIPT = """
import multiprocessing
from zmqagents.runtime.dispatch.interventions import identity_of_class

class Guard:
    pass

def show():
    print(Guard.__module__, identity_of_class(Guard), flush=True)

if __name__ == "__main__":
    import worker
    show()
    worker.show()
    multiprocessing.get_context("spawn").Process(target=show).start()
"""


@pytest.mark.slow
def test_class_of_a_script_is_known_by_the_scripts_name_however_that_is_run(tmp_path):
    (tmp_path / "worker.py").write_text(SCRIPT)
    output = subprocess.run([sys.executable, "worker.py"], cwd=tmp_path, capture_output=True, text=True, check=True)
    identities = dict(map(str.split, output.stdout.splitlines()))
    assert identities == dict.fromkeys(["__main__", "worker", "__mp_main__"], "worker.Guard")


async def test_incoming_messages_pass_no_handler_if_the_setting_is_false(cluster):
    _, caller = await guarded(cluster, handler := Tenfold(), intervene_incoming=False)
    await caller.publish_message(Number(1), TOPIC)
    assert await caller.send_message(Number(1), agent("counter")) == Number(2)
    assert handler.seen == []


async def test_setting_that_is_not_a_boolean_is_refused(cluster):
    with pytest.raises(ConfigError, match="intervene_incoming='no': write True or False"):
        cluster.make(intervene_incoming="no")
