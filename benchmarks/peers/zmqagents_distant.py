"""zmqagents: a worker whose database is far away."""

from __future__ import annotations

import asyncio
import secrets
import time

from autogen_core import AgentId

from benchmarks import load
from benchmarks.serving import Command
from benchmarks.wire import BenchError, Json
from zmqagents import conversations
from zmqagents.conversations import Conversation, TurnContext, TurnResponse, TurnResult
from zmqagents.runtime.schema import JOURNAL, MESSAGE
from zmqagents.state import open_store
from zmqagents.state.records import RecordStore

from .base import Adapter, Address
from .databases import Database
from .kept_agents import AGENTS
from .zmqagents_runtime import MEET_TIMEOUT_S
from .zmqagents_steps import Plan, StepCaller, StepServer

NAME = "parrot"
EXPIRING = "expiring"  # in the keys of the agents whose jobs expire
EXPIRY_MARGIN_S = 1.0  # for the last of these jobs to finish
SWEEP_TIMEOUT_S = 60.0
POLL_S = 0.1
PAGE = 1_000


class ParrotAdapter(conversations.Adapter[object]):
    """Repeats the input, and remembers it."""

    @classmethod
    def accepts(cls, agent: object) -> bool:  # noqa: ARG003
        """See Adapter."""
        return True

    async def run(self, turn: TurnContext) -> TurnResult:
        """See Adapter."""
        return TurnResult([*(turn.state or ()), turn.input.text], TurnResponse(turn.input.text))


class DistantServer(StepServer):
    """Also hosts conversations."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        address = await super().start(address)
        await conversations.host(self._runtime, object(), name=NAME, adapter=ParrotAdapter)
        return address


class DistantCaller(StepCaller):
    """Submits turns and jobs."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        own: dict[str, Command] = {"take_two_turns": self.take_two_turns, "purge_beside_work": self.purge_beside_work}
        return super().commands() | own

    async def take_two_turns(self, conversations: int) -> list[float]:
        """The seconds for the first turns of so many new conversations, all at once, and those for their second."""

        async def take_turn(chat: Conversation) -> None:
            await (await chat.submit("Hello")).result()

        await self._runtime.wait_for_agents(NAME, 1, MEET_TIMEOUT_S)
        chats = [Conversation(self._runtime, NAME, secrets.token_hex(8)) for _ in range(conversations)]
        taken_s = []
        for _ in range(2):
            begun_s = time.monotonic()
            await asyncio.gather(*map(take_turn, chats))
            taken_s.append(time.monotonic() - begun_s)
        return taken_s

    async def purge_beside_work(self, url: str, in_flight: int, seconds: float) -> Json:
        """Run jobs that all expire at once, and then others while those are purged. ``url`` bypasses the proxy."""
        expires_s = time.monotonic() + seconds + EXPIRY_MARGIN_S
        expiring = (await load.concurrent(self._run_job, expires_s, in_flight, seconds))["calls"]
        store = open_store(url)
        if not isinstance(store, RecordStore):
            raise BenchError("the store has no records")
        stopping = asyncio.Event()
        finished = 0

        async def work() -> None:
            nonlocal finished
            while not stopping.is_set():
                await self._run_job(None)
                finished += 1

        async def look() -> tuple[float, int, int]:
            await asyncio.sleep(POLL_S)
            records = await _expiring_records(store)
            return time.monotonic(), records, finished

        try:
            begun_s, stored, finished_before = await look()
            workers = [asyncio.create_task(work()) for _ in range(in_flight)]
            # The measurement starts with the purge, since the time until a sweep doesn't grow with the work.
            while True:
                now_s, left, finished_now = await look()
                if left < stored or now_s > expires_s + SWEEP_TIMEOUT_S:
                    break
                begun_s, finished_before = now_s, finished_now
            while (left and now_s < begun_s + 2 * seconds) or finished_now - finished_before < in_flight:
                now_s, left, finished_now = await look()
            stopping.set()
            await asyncio.gather(*workers)
        finally:
            await store.close()
        purged = expiring * (stored - left) / stored
        return {"purged/s": purged / (now_s - begun_s), "run/s": (finished_now - finished_before) / (now_s - begun_s)}

    async def _run_job(self, expires_s: float | None) -> None:
        number = secrets.randbelow(AGENTS)
        if expires_s is None:
            job = await self._runtime.submit(Plan("", steps=1), AgentId("planner", str(number)))
        else:
            agent = AgentId("planner", f"{EXPIRING}{number}")
            job = await self._runtime.submit(Plan("", steps=1), agent, retention_s=expires_s - time.monotonic())
        await job.result()


async def _expiring_records(store: RecordStore) -> int:
    """Those of the jobs and of their journals."""
    count = 0
    for kind in (MESSAGE, JOURNAL):
        after = ""
        while page := await store.list_records(kind.prefix, after, PAGE):
            count += sum(EXPIRING in record.key for record in page)
            after = page[-1].key
    return count


ADAPTER = Adapter(DistantCaller, DistantServer, Database)
