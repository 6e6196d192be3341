"""Uses each dependency through an installed package. Arguments: the installed extras. Settings: the environment."""

import asyncio
import importlib
import json
import os
import socket
import sys
from dataclasses import dataclass
from datetime import date
from subprocess import PIPE
from urllib.error import HTTPError
from urllib.request import HTTPCookieProcessor, ProxyHandler, Request, build_opener

from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, message_handler, type_subscription
from pydantic import BaseModel

import zmqagents
from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import Conversation, FunctionAdapter, host

CART = AgentId("cart", "a")
MODULES = {
    "agent-framework": "zmqagents.agent_framework",
    "agentchat": "zmqagents.agentchat",
    "grpc": "zmqagents.gateway.gateway",
    "langgraph": "zmqagents.langgraph",
    "openai-agents": "zmqagents.openai_agents",
    "postgresql": "zmqagents.state.postgresql",
    "pydantic-ai": "zmqagents.pydantic_ai",
    "redis": "zmqagents.state.redis",
}


@dataclass
class Add:
    count: int
    day: date | None = None


class Total(BaseModel):
    count: int
    day: date | None


@type_subscription("orders")
class Cart(RoutedAgent):
    def __init__(self):
        super().__init__("counts items")
        self.count = 0

    @message_handler
    async def on_add(self, message: Add, ctx: MessageContext) -> Total:
        await asyncio.sleep(0.01)
        self.count += message.count
        return Total(count=self.count, day=message.day)

    async def save_state(self):
        return {"count": self.count}

    async def load_state(self, state):
        self.count = state["count"]


async def setup(runtime):
    await Cart.register(runtime, "cart", Cart)


async def output_of(*command):
    process = await asyncio.create_subprocess_exec(*command, stdout=PIPE)
    output, _ = await process.communicate()
    assert process.returncode == 0, command
    return output.decode()


def fetch(url):
    with build_opener(ProxyHandler({}), HTTPCookieProcessor()).open(url) as response:
        return response.read().decode()


async def check_prometheus(_):
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    async with ZmqAgentRuntime(metrics=address):
        assert "zmqagents_" in await asyncio.to_thread(fetch, f"http://{address}/metrics")


async def check_otel(host):
    [scope] = await asyncio.to_thread(list, host.metric_producer().produce())
    assert scope.metrics


async def check_dashboard(_):
    process = await asyncio.create_subprocess_exec("zmqagents", "dashboard", "--bind=127.0.0.1:0", stdout=PIPE)
    assert "<html" in await asyncio.to_thread(fetch, (await process.stdout.readline()).decode().strip())
    process.terminate()
    await process.communicate()


async def check_http(_):
    process = await asyncio.create_subprocess_exec(
        "zmqagents", "serve", "--agent=cart", "--no-login", "--bind=127.0.0.1:0", stdout=PIPE
    )
    url = (await process.stdout.readline()).decode().strip()
    while "/calls/Add" not in await asyncio.to_thread(fetch, f"{url}/openapi.json"):  # noqa: ASYNC110
        await asyncio.sleep(0.1)
    headers = {"Content-Type": "application/json", "Idempotency-Key": "j"}
    assert '"count":0' in await asyncio.to_thread(
        fetch, Request(f"{url}/agents/cart/b/calls/Add", b'{"count":0}', headers)
    )
    try:
        await asyncio.to_thread(fetch, Request(f"{url}/agents/cart/b/calls/Add", b'{"count":0,"day":1}', headers))
    except HTTPError as refusal:
        problem = refusal.read().decode()
    else:
        problem = "accepted"
    assert "day: the value is not of type" in problem, problem
    assert "event: done" in await asyncio.to_thread(fetch, f"{url}/agents/cart/b/jobs/j/events")
    process.terminate()
    await process.communicate()


async def check_dev_server(_):
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([os.environ["PYTHONPATH"], sys.path[0]])}
    process = await asyncio.create_subprocess_exec(
        "zmqagents", "dev", "smoke:setup", "--bind=127.0.0.1:0", stdout=PIPE, env=environment
    )
    url = (await process.stdout.readline()).decode().strip()
    for path, content in [("/", "<html"), ("/page/lit-html.js", "render"), ("/openapi.json", "/calls/Add")]:
        assert content in await asyncio.to_thread(fetch, url + path)
    process.terminate()
    await process.communicate()
    assert process.returncode == 0


async def check_mcp(_):
    from mcp import ClientSession, StdioServerParameters, stdio_client

    server = StdioServerParameters(command="zmqagents", args=["mcp"], env=dict(os.environ))
    async with stdio_client(server) as streams, ClientSession(*streams) as session:
        await session.initialize()
        assert [tool.name for tool in (await session.list_tools()).tools] == ["cart-Add"]


async def check_conversation(runtime):
    async def shout(text: str) -> str:
        return text.upper()

    await host(runtime, shout, name="crier", adapter=FunctionAdapter)
    assert (await (await Conversation(runtime, "crier", "a").submit("tea")).result(60)).text == "TEA"


async def check_sealed(_):
    from zmqagents.transport.sealing import Seals

    a, b = b"a" * 16, b"b" * 16
    sender, receiver = (Seals(node, [bytes(32)], wall_us=lambda: 1, random_bytes=os.urandom) for node in (a, b))
    parts = [b"head" + a + b"to" + b, bytes(300_000)]
    assert receiver.open(sender.seal(1, parts)) == parts


CHECKS = {
    "prometheus": check_prometheus,
    "otel": check_otel,
    "dashboard": check_dashboard,
    "dev-server": check_dev_server,
    "http": check_http,
    "mcp": check_mcp,
    "sealed": check_sealed,
}


async def main(extras):
    day = date(2030, 1, 2)
    async with ZmqAgentRuntime() as host, ZmqAgentRuntime(discovery_timeout_s=60) as caller:
        await setup(host)
        assert await caller.send_message(Add(1, day), CART) == Total(count=1, day=day)
        assert (await (await caller.submit(Add(2), CART)).result()).count == 3
        await caller.publish_message(Add(4), TopicId("orders", "a"))
        await caller.stop_when_idle()
        for extra in extras & CHECKS.keys():
            await CHECKS[extra](host)
        await check_conversation(host)
    async with ZmqAgentRuntime() as restarted:
        await setup(restarted)
        call = "call", "cart/a", '{"count": 8}', "--message-type=Add", "--json", "--wait=60"
        assert json.loads(await output_of("zmqagents", *call))["reply"]["count"] == 15
    assert " [default:" in await output_of("zmqagents", "call", "--help")
    assert zmqagents.__version__ in await output_of("zmqagents-forwarder", "--version")


if __name__ == "__main__":
    installed = set(sys.argv[1:])
    for name in installed & MODULES.keys():
        importlib.import_module(MODULES[name])
    importlib.import_module("uvloop" if "uvloop" in installed else "asyncio").run(main(installed))
    sys.stdout.write(zmqagents.__file__)
