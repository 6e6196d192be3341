"""Agents under ``rebalance`` whose state is only in memory, so that a move needs a hand-over. Every call must end."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import count

from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.simulation.cluster.oracle import TRANSIENT
from tests.simulation.cluster.plan import CARTS
from zmqagents import persistent, placement
from zmqagents.errors import RuntimeNotStartedError

ROUND_S = 15  # between two visits to each cart
ROUNDS = 4


@dataclass
class Add:
    id: str


@dataclass
class CheckOut:
    """After ``work_s``, the cart asks a till, which calls the cart back."""

    id: str
    work_s: float


@persistent(False)
@placement("rebalance")
class Cart(RoutedAgent):
    def __init__(self, world):
        super().__init__("Counts items")
        self.world = world
        self.items = 0

    @rpc
    async def on_add(self, message: Add, ctx: MessageContext) -> int:
        self.world.oracle.ran(message.id)
        self.items += 1
        return self.items

    @rpc
    async def on_check_out(self, message: CheckOut, ctx: MessageContext) -> int:
        self.world.oracle.ran(message.id)
        await asyncio.sleep(message.work_s)
        await _try_call(self.world.oracle, self, Add(f"{message.id}.paid"), AgentId("till", self.id.key))
        return self.items

    async def save_state(self):
        for watch in list(self.world.oracle.on_hand_over):
            watch(self.world.kernel.current)
        return {"items": self.items}

    async def load_state(self, state):
        self.items = state["items"]


@persistent(False)
class Till(RoutedAgent):
    def __init__(self, world):
        super().__init__("Adds a receipt to the cart")
        self.world = world

    @rpc
    async def on_add(self, message: Add, ctx: MessageContext) -> int:
        self.world.oracle.ran(message.id)
        await _try_call(self.world.oracle, self, Add(f"{message.id}.receipt"), AgentId("cart", self.id.key))
        return 0


async def register_carts(runtime, world):
    if any(story.kind == CARTS for story in world.plan.stories):
        await Cart.register(runtime, "cart", partial(Cart, world))
        await Till.register(runtime, "till", partial(Till, world))


async def carts(user):
    """Each round adds an item to ``count`` carts through a client, and checks them out through a worker."""
    story, world = user.story, user.world
    numbers = count()

    async def visit(cart):
        await _try_call(world.oracle, user.runtime, Add(f"{story.id}.{next(numbers)}"), cart)
        number = next(numbers)
        worker = world.fleet.workers[number % len(world.fleet.workers)]
        if worker.runtime is not None and worker.process.is_alive and not worker.is_stopping:
            message = CheckOut(f"{story.id}.{number}", story.work_s)
            ended = []
            worker.process.on_death.append(partial(ended.append, None))
            worker.process.spawn(check_out(worker.runtime, message, cart, ended))
            await user.until(lambda: ended, poll_s=1)

    async def check_out(runtime, message, cart, ended):
        await _try_call(world.oracle, runtime, message, cart)
        ended.append(None)

    visits = []
    for _ in range(ROUNDS):
        visits += (asyncio.ensure_future(visit(AgentId("cart", str(key)))) for key in range(story.count))
        await asyncio.sleep(ROUND_S)
    await asyncio.gather(*visits)


async def _try_call(oracle, sender, message, agent):
    with suppress(RuntimeNotStartedError, *TRANSIENT), oracle.calling(message.id):
        await sender.send_message(message, agent)
