"""A laptop with a store of its own meets the cluster, and a subscriber without a store is down for a while."""

from __future__ import annotations

import asyncio

from autogen_core import MessageContext, RoutedAgent, TopicId, event, type_subscription

from tests.simulation.cluster.fleet import SimulatedRuntime
from tests.simulation.cluster.network import PORT, endpoint_of
from tests.simulation.cluster.plan import Settings
from tests.simulation.cluster.scenarios.scenario import Scenario
from tests.simulation.cluster.store import Database, FileStore
from tests.support.accounts import ACCOUNTS, Account, deposit
from zmqagents import ConfigError

APART_S = 20
NOTICED_S = 60  # the laptop's seeds are dialled again, and a copy is told from its original


class OtherFile(FileStore):
    async def open(self):
        await super().open()
        return "0a7e50a7e50a7e50"


class WithVisitor(Scenario):
    agent_type = "account"
    settings = Settings(workers=2)

    async def register(self, runtime, _release):
        await Account.register(runtime, "account", Account)

    def visitor(self, node, state):
        """Return a runtime for the node's process, which must be the running one."""
        seeds = [endpoint_of(worker.machine) for worker in self.fleet.workers]
        return SimulatedRuntime(self.network, instance_id=node.process.name, seeds=seeds, port=PORT, state=state)


class TwoStores(WithVisitor):
    """The laptop starts beyond a partition if it ``is_apart``. Later the workers meet the ``fault``."""

    def __init__(self, *, is_copy, is_apart, fault="deploy", **options):
        super().__init__(**options)
        self._store_class = FileStore if is_copy else OtherFile
        self._is_apart = is_apart
        self._fault = fault
        self._other = Database(self.kernel, 0.001)
        self.oracle.has_copy = is_copy

    async def _use_laptop(self, laptop):
        runtime = self.visitor(laptop, self._store_class(self._other))
        await Account.register(runtime, "account", Account)
        try:
            await runtime.start()
        except ConfigError as error:
            return str(error)
        await deposit(runtime, 5)
        return ""

    async def _pay_by_jobs(self, client, name):
        async def pay(account):
            job = await self.persevere(client.submit, 1, account, job_id=name)
            return await self.persevere(job.result)

        return sorted(set(await asyncio.gather(*map(pay, ACCOUNTS))))

    async def play(self, client):
        await deposit(client, 100)
        laptop = self.fleet.new_client("laptop")
        if self._is_apart:
            self.network.partition({laptop.machine}, APART_S)
        refusal = await laptop.process.perform(self._use_laptop(laptop))
        if not refusal:
            await asyncio.sleep(APART_S + NOTICED_S)
        states = self._other.contents()[0]
        balances = [await self._pay_by_jobs(client, "first")]
        self.inject(self._fault, 1)
        await asyncio.sleep(APART_S)
        balances.append(await self._pay_by_jobs(client, "second"))
        return {
            "refusal": refusal,
            "balances": balances,
            "has_met": "laptop" in [peer.instance_id for peer in client.peers()],
            "laptop_states": sum(row.value is not None for row in states),
            "has_kept_them": self._other.contents()[0] == states,
        }


@type_subscription("files")
class Indexer(RoutedAgent):
    def __init__(self, indexed):
        super().__init__("Indexes files")
        self._indexed = indexed

    @event
    async def on_file(self, message: int, ctx: MessageContext) -> None:
        self._indexed.append(message)


class AbsentSubscriber(WithVisitor):
    """Its process is killed. Durable events are published before and after the workers meet the ``fault``."""

    def __init__(self, *, fault, **options):
        super().__init__(**options)
        self._fault = fault
        self._indexed = []

    async def _start_indexer(self, node):
        runtime = self.visitor(node, None)
        await Indexer.register(runtime, "indexer", lambda: Indexer(self._indexed))
        await runtime.start()

    async def _publish(self, client, numbers):
        await asyncio.sleep(APART_S)
        for number in numbers:
            topic = TopicId("files", "a")
            await self.persevere(client.publish_message, number, topic, durable=True, message_id=str(number))

    async def play(self, client):
        first, second = self.fleet.new_client("indexer.1"), self.fleet.new_client("indexer.2")
        await first.process.perform(self._start_indexer(first))
        await asyncio.sleep(1)
        first.process.kill()
        await self._publish(client, range(5))
        self.inject(self._fault, 1)
        await self._publish(client, range(5, 10))
        await second.process.perform(self._start_indexer(second))
        await self.until(lambda: len(self._indexed) >= 10)
        await self.until(lambda: not any(one.is_pending for one in self.oracle.messages.values()))
        return self._indexed
