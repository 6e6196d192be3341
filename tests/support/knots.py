"""Agents whose handlers wait for each other."""

import asyncio
from dataclasses import dataclass

from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from zmqagents import DeadlockError, concurrency


@dataclass
class Route:
    stops: list[str]
    """What each handler awaits in turn, such as "call a/1" or "job b/1"."""


@concurrency(per_agent=1, per_process=1)
class Knot(RoutedAgent):
    def __init__(self):
        super().__init__("Awaits the next stop of a route")

    @rpc
    async def on_route(self, message: Route, ctx: MessageContext) -> str:
        return await follow(self.runtime, message.stops)


class Barrier(RoutedAgent):
    def __init__(self):
        super().__init__("Lets two routes go on once both have reached it")
        self.count = 0
        self.is_open = asyncio.Event()

    @rpc
    async def on_route(self, message: Route, ctx: MessageContext) -> str:
        self.count += 1
        if self.count == 2:
            self.is_open.set()
        await self.is_open.wait()
        return await follow(self.runtime, message.stops)


async def follow(runtime, stops):
    if not stops:
        return "arrived"
    way, name = stops[0].split()
    rest, agent = Route(stops[1:]), AgentId.from_str(name)
    try:
        if way == "call":
            return await runtime.send_message(rest, agent)
        job = await runtime.submit(rest, agent)
        return await job.result()
    except DeadlockError:
        return "deadlock"
