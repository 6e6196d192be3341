"""What all stories share: a user's way to the cluster, and a record of what it has shown."""

from __future__ import annotations

import asyncio
from itertools import cycle

from autogen_core import AgentId

from tests.simulation.cluster.agents import FlakyError, Item
from tests.simulation.cluster.oracle import TRANSIENT, Waiver
from tests.simulation.cluster.plan import PARTITIONS
from zmqagents import InputRequiredError, InvalidAnswerError, RemoteCallError, Retry, User

RETRY = Retry(attempts=3, on=FlakyError, backoff_s=0.5)
"""It doesn't cover the errors of an outage, which must use up no attempt."""
ANN = User("ann")
MANAGER = User("bob", {"managers"})
PAUSE_S = 0.5  # before a request is repeated
POLL_S = 0.25


class Visitor:
    """The user of one story. It runs in the first client."""

    def __init__(self, world, story):
        self.world = world
        self.oracle = world.oracle
        self.story = story
        self.runtime = world.fleet.clients[0].runtime
        self.agent = AgentId("tally" if story.shared else "ledger", story.key)
        self.items = [Item(f"{story.id}.{number}", story.work_s) for number in range(story.count)]
        self.errors = 0
        """How many requests it has repeated."""
        self.observations = {}
        """What must be the same without faults, unless a race has ended differently."""
        self.races = {}
        self._clients = cycle(world.fleet.clients if story.roams else world.fleet.clients[:1])
        self._last_client = None

    def note(self, text):
        self.world.kernel.note(f"{self.story.id} {text}")

    @property
    def may_read_stale(self):
        return any(fault.kind in (*PARTITIONS, "isolate_for_good", "freeze") for fault in self.world.plan.faults)

    async def persevere(self, request, *arguments, **options):
        """Repeat an idempotent request until the cluster responds."""
        may_be_stale = self.may_read_stale
        while True:
            try:
                return await request(*arguments, **options)
            except (InputRequiredError, InvalidAnswerError) as error:  # by a query before the turn
                if not may_be_stale:
                    raise
                may_be_stale = False
                self.oracle.check(False, "turn is refused", repr(error), unless=Waiver.STALE_READ)
                await asyncio.sleep(PAUSE_S)
            except RemoteCallError:
                raise
            except TRANSIENT as error:
                self.errors += 1
                self.world.kernel.show(f"{self.story.id} retries after {error!r}")
                await asyncio.sleep(PAUSE_S)

    async def through_next_client(self, request):
        """As ``persevere``, behind a load balancer. ``request`` takes the client's runtime."""
        client = next(self._clients)
        if self._last_client not in (None, client) and self.world.fleet.has_unnoticed_split:
            self.oracle.check(False, "user stays with one client", self.story.id, unless=Waiver.UNNOTICED_SPLIT)
            client = self._last_client
        self._last_client = client
        await self.until(lambda: client.runtime is not None)
        return await client.process.perform(self.persevere(request, client.runtime))

    async def until(self, condition):
        while not condition():  # noqa: ASYNC110 - the world signals nothing
            await asyncio.sleep(POLL_S)

    async def pause(self):
        await asyncio.sleep(self.story.gap_s)
