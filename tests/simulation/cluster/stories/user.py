"""What all stories share: a user's way to the cluster, and a record of what it has shown."""

from __future__ import annotations

import asyncio
from itertools import cycle

from autogen_core import AgentId

from tests.simulation.cluster.agents import ANN, FlakyError, Item
from tests.simulation.cluster.incidents import Harm
from tests.simulation.cluster.oracle import TRANSIENT, Waiver
from zmqagents import InputRequiredError, InvalidAnswerError, RemoteCallError, Retry, User

RETRY = Retry(attempts=3, on=FlakyError, backoff_s=0.5)
"""It doesn't cover the errors of an outage, which must use up no attempt."""
MANAGER = User("bob", {"managers"})
OUTSIDERS = User(ANN.id, {"managers"}), User("eve", {"interns"})
"""Neither the sender of a request nor a member of another group may approve it."""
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
        self.requests = []
        """The client and the time of each request through the load balancer."""
        self._clients = cycle(world.fleet.clients if story.roams else world.fleet.clients[:1])

    def note(self, text):
        self.world.kernel.note(f"{self.story.id} {text}")

    @property
    def may_read_stale(self):
        return bool(self.world.incidents.between(Harm.DISCONNECTED, self.world.kernel.now_s))

    async def persevere(self, request, *arguments, **options):
        """Repeat an idempotent request until the cluster responds."""
        was_refused = False
        while True:
            try:
                return await request(*arguments, **options)
            except (InputRequiredError, InvalidAnswerError) as error:  # by a query before the turn
                if was_refused or not self.may_read_stale:
                    raise
                was_refused = True
                self.oracle.check(False, "turn is refused", repr(error), unless=Waiver.STALE_READ)
                await asyncio.sleep(PAUSE_S)
            except RemoteCallError:
                raise
            except TRANSIENT as error:
                self.errors += 1
                self.world.kernel.show(f"{self.story.id} retries after {error!r}")
                await asyncio.sleep(PAUSE_S)

    async def through_next_client(self, request):
        """As ``persevere``, behind a load balancer. ``request`` takes the client's runtime.

        A story can't go on once two of its requests have swapped, so it avoids the one case in which they may.
        """
        client, now_s = next(self._clients), self.world.kernel.now_s
        last_client, last_s = self.requests[-1] if self.requests else (client, now_s)
        may_swap = client is not last_client and self.world.incidents.may_hide_split(last_s, now_s)
        if may_swap and (self.world.fleet.has_unnoticed_split or self._is_hidden_by_outage(last_client)):
            self.oracle.check(False, "user stays with one client", self.story.id, unless=Waiver.UNNOTICED_SPLIT)
            client = last_client
        self.requests.append((client, now_s))
        await self.until(lambda: client.runtime is not None)
        return await client.process.perform(self.persevere(request, client.runtime))

    def _is_hidden_by_outage(self, client):
        """Return whether a worker overlooks a cut-off client just after an outage, which stopped its heartbeat."""
        world, now_s = self.world, self.world.kernel.now_s
        return bool(world.incidents.between(Harm.NO_STORE, now_s, now_s)) and world.fleet.is_overlooked(client)

    async def until(self, condition, poll_s=POLL_S):
        while not condition():
            if self.world.failovers.has_given_up:
                raise TimeoutError("what the user waits for was lost in a failover")
            await asyncio.sleep(poll_s)

    async def until_day(self, day):
        calendar = self.world.calendar
        calendar.awaited[self.story.id] = day
        try:
            await self.until(lambda: calendar.day >= day and calendar.has_settled, poll_s=1)
        finally:
            del calendar.awaited[self.story.id]

    async def pause(self):
        await asyncio.sleep(self.story.gap_s)
