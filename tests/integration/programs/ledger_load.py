"""Sends calls, jobs and durable events to ledgers until it is told to audit them.

It retries under the same id, as an application should, so everything that it has begun must have exactly one effect.
Each effect also publishes an event to a second ledger, which therefore must end with the same entries.
"""

from __future__ import annotations

import asyncio
import os
import traceback
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from autogen_core import TopicId
from autogen_core.exceptions import UndeliverableException

from tests.integration.programs.reporting import SETTINGS, Commands, report
from tests.support.clusters import endpoint_of
from tests.support.ledgers import Act, ledger
from zmqagents import CallTimeoutError, PeerLost, StateError, ZmqAgentRuntime

KEYS = [f"key-{number}" for number in range(8)]
RETRY_S = 0.1

post = partial(Act, "post")


class Load:
    def __init__(self, runtime: ZmqAgentRuntime) -> None:
        self.runtime = runtime
        self.sent: dict[str, list[str]] = {key: [] for key in KEYS}
        self.retries = 0
        self.is_over = False

    async def send(self, key: str) -> None:
        """Each round waits for its call and its job, so that a slow machine builds no backlog."""
        runtime, agent, topic = self.runtime, ledger(key), TopicId("acts", key)
        while not self.is_over:
            event, job, call = entries = [f"{way}-{len(self.sent[key])}" for way in ("event", "job", "call")]
            await self.persist(partial(runtime.publish_message, post(event), topic, message_id=event, durable=True))
            submitted = await self.persist(partial(runtime.submit, post(job), agent, job_id=job))
            await self.persist(partial(runtime.send_message, post(call), agent, message_id=call))
            await self.persist(submitted.result)
            self.sent[key] += entries

    async def persist(self, attempt: Callable[[], Awaitable[Any]]) -> Any:
        while True:
            try:
                return await attempt()
            except PeerLost, UndeliverableException, CallTimeoutError, StateError:
                self.retries += 1
                await asyncio.sleep(RETRY_S)
            except Exception:  # noqa: BLE001 - exit at once, or the other senders' errors would bury this one
                traceback.print_exc()
                os._exit(1)

    async def faults(self) -> dict[str, dict[str, list[str]]]:
        """The entries that are missing or repeated, by ledger."""
        found = {}
        for key, sent in self.sent.items():
            for name in (key, f"{key}-copy"):
                text = await self.persist(partial(self.runtime.send_message, Act("read"), ledger(name)))
                entries, wanted = Counter(filter(None, text.split(","))), Counter(sent)
                if entries != wanted:
                    found[name] = {"missing": list(wanted - entries), "extra": list(entries - wanted)}
        return found


async def main() -> None:
    commands = Commands()
    async with ZmqAgentRuntime(**SETTINGS) as runtime:
        report("started")
        load, senders = Load(runtime), []
        while True:
            match (await commands.next())["do"]:
                case "endpoint":
                    report("endpoint", value=endpoint_of(runtime))
                case "begin":
                    await runtime.wait_for_agents("ledger")
                    senders = [asyncio.create_task(load.send(key)) for key in KEYS]
                    report("begin", value=None)
                case "count":
                    report("count", value=min(map(len, load.sent.values())))
                case "audit":
                    load.is_over = True
                    await asyncio.gather(*senders)
                    report("audit", value=await load.faults())
                case "totals":
                    report("totals", value={"sent": sum(map(len, load.sent.values())), "retries": load.retries})


asyncio.run(main())
