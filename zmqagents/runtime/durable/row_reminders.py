"""Schedules the reminders that are stored as rows; see ``store/reminder_rows.py``.

In a store without ``RecordStore``, all reminders are rows. Other stores can have some too, as after an import. Those
*migrate* to records when their type gets a host.
"""

from __future__ import annotations

from zmqagents.protocol.wire.ids import AgentKey, agent_type_of
from zmqagents.runtime.durable.core.message import DurableMessage, Kind
from zmqagents.runtime.durable.housekeeping import Chore, Housekeeper
from zmqagents.runtime.durable.scheduler.due_queue import DueQueue
from zmqagents.runtime.durable.scheduler.routing import SchedulerServices
from zmqagents.runtime.durable.scheduler.scheduler import Scheduler
from zmqagents.runtime.durable.store.reminder_rows import ReminderRows
from zmqagents.runtime.durable.store.storage import MessageStore
from zmqagents.runtime.schema import REMINDER_ROWS, key_of, reminder_row_of
from zmqagents.state.group_commit import GroupCommit


class RowScheduler(Scheduler):
    """The scheduler of rows, which have no backlogs and are never blocked. It sweeps only once it has a queue."""

    def __init__(self, services: SchedulerServices, rows: ReminderRows, housekeeper: Housekeeper) -> None:
        super().__init__(services, rows, None)
        self._rows = rows
        self._housekeeper = housekeeper
        self.backlogs = None

    def queue(self, agent_type: str) -> DueQueue:
        """Return a type's queue, and make sure that rows are swept."""
        self._housekeeper.add(Chore("sweep of rows", self.limits.sweep_s, self._sweep))
        return super().queue(agent_type)

    async def _sweep(self) -> None:
        for queue in self.queues():
            queue.reader.sweep(None, is_leader=False, interval_ms=int(self.limits.sweep_s * 1_000))

    async def announce(self, message: DurableMessage) -> None:
        """Schedule a written row in this process only.

        No operation tells another home of a row. It reads them all when it takes the type over.
        """
        self.written(message)

    async def deliver(self, storage: MessageStore, key: str, message: DurableMessage | None) -> DurableMessage | None:
        """Deliver a reminder and index the result.

        The attempt may have run in another process, whose write the index lacks.
        """
        return self._rows.observe(key, await super().deliver(storage, key, message))


class RowReminders:
    """Schedules a store's reminder rows, or migrates them to records.

    ``records`` is the scheduler of the store's records; None if it has none.
    """

    def __init__(
        self, store: GroupCommit, services: SchedulerServices, housekeeper: Housekeeper, records: Scheduler | None
    ) -> None:
        self._rows = ReminderRows(store)
        self.scheduler = RowScheduler(services, self._rows, housekeeper)
        self._records = records
        self._migrated: set[str] = set()
        """The types of which this process is home to no row."""

    async def scheduler_for(self, agent: AgentKey, name: str) -> Scheduler:
        """Return the scheduler for a reminder. In a store with records, this first migrates or deletes its row."""
        agent_type = agent_type_of(agent)
        key = key_of(agent, Kind.REMINDER, name)
        if (records := self._records) is None:
            return self.scheduler
        # A row is migrated first, since it may be due. One that is running finishes without its row.
        if agent_type not in self._migrated and await self._rows.migrate([key], records.storage):
            await self._rows.delete([key])
        return records

    async def of(self, agent: AgentKey) -> list[DurableMessage]:
        """Return an agent's reminders that are stored as rows."""
        pages = self._rows.with_row_prefix(reminder_row_of(agent, ""))
        return [reminder async for page in pages for reminder in page if reminder.agent == agent]

    def deleted(self, agent: AgentKey, names: list[str]) -> None:
        """Remove an agent's deleted reminders from the index."""
        for name in names:
            self._rows.observe(key_of(agent, Kind.REMINDER, name), None)

    async def take_over(self, agent_type: str) -> None:
        """Schedule or migrate a type's reminders after its hosts have changed."""
        self._migrated.discard(agent_type)
        records = self._records
        has_rows = False
        async for page in self._rows.with_row_prefix(f"{REMINDER_ROWS}{agent_type}/"):
            ours = {reminder.key: reminder for reminder in page if self.scheduler.is_home(reminder.agent)}
            # Those that are running or have just changed stay rows, until the next change of hosts.
            remaining = list(ours)
            if records is not None:
                remaining = await self._rows.migrate(remaining, records.storage)
            for key in remaining:
                self._rows.observe(key, ours[key])
                has_rows = True
            if ours and records is not None:
                records.queue(agent_type).rescan()
        if has_rows:
            self.scheduler.queue(agent_type).rescan()
        elif records is not None:
            self._migrated.add(agent_type)
