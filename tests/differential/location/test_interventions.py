"""An intervention handler sees the same on AutoGen's runtime as on two of ours, whichever of them has it."""

import pytest
from autogen_core import (
    AgentId,
    DefaultInterventionHandler,
    MessageContext,
    RoutedAgent,
    SingleThreadedAgentRuntime,
    TopicId,
    message_handler,
    type_subscription,
)

from tests.support.clusters import eventually
from tests.support.messages import Text
from tests.twins.clock import Runner, VirtualLoop
from tests.unit.runtime.wired import wired_cluster

TOOL = AgentId("tool", "default")


@type_subscription("news")
class Tool(RoutedAgent):
    def __init__(self, log):
        super().__init__("Logs what it gets")
        self.log = log

    @message_handler
    async def on_text(self, message: Text, ctx: MessageContext) -> Text:
        self.log.append(("tool", message.content))
        return message


class Guard(DefaultInterventionHandler):
    def __init__(self, log):
        self.log = log

    def _stamp(self, hook, message):
        self.log.append((hook, message.content))
        if message.content == "reboot":
            raise PermissionError("declined")
        return Text(f"{message.content} {hook}")

    async def on_send(self, message, **_):
        return self._stamp("send", message)

    async def on_publish(self, message, **_):
        return self._stamp("publish", message)

    async def on_response(self, message, **_):
        return self._stamp("response", message)


async def play(caller, log):
    log.append(("caller", (await caller.send_message(Text("status"), TOOL)).content))
    with pytest.raises(PermissionError, match="declined"):
        await caller.send_message(Text("reboot"), TOOL)
    await caller.publish_message(Text("hello"), TopicId("news", "default"))
    await eventually(lambda: log[-1][0] == "tool")
    return log


async def on_autogen():
    log = []
    runtime = SingleThreadedAgentRuntime(intervention_handlers=[Guard(log)])
    await Tool.register(runtime, "tool", lambda: Tool(log))
    runtime.start()
    await play(runtime, log)
    await runtime.stop()
    return log


async def on_two(guarded):
    log = []
    async with wired_cluster() as cluster:
        host = cluster.make(intervention_handlers=[Guard(log)] if "host" in guarded else [])
        await Tool.register(host, "tool", lambda: Tool(log))
        await host.start()
        caller = await cluster.host(intervention_handlers=[Guard(log)] if "caller" in guarded else [])
        return await play(caller, log)


@pytest.mark.parametrize("guarded", ["host", "caller", "host and caller"])
def test_handler_sees_each_message_once_wherever_it_is(guarded):
    with Runner(loop_factory=VirtualLoop) as runner:
        assert runner.run(on_two(guarded)) == runner.run(on_autogen())
