"""A reminder's or stored event's handler stores no steps, so it is not retried once one of them has finished."""

import asyncio
from dataclasses import dataclass

import pytest
from autogen_core import AgentId, MessageContext, message_handler, type_subscription

from tests.support.clusters import eventually, within
from tests.twins.records import MemoryRecordStore
from tests.twins.store import MemoryStore
from tests.unit.runtime.durable.books import NOTES, Numbers
from tests.unit.runtime.durable.test_event_retries import retry_letter
from tests.unit.runtime.durable.test_events import stored
from tests.unit.runtime.durable.workers import gates, started
from zmqagents import Retry, concurrency, idempotent, persistent, step
from zmqagents.conversations import recorded
from zmqagents.errors import StateStoreError

PAYROLL = AgentId("payroll", "1")
HOUR_S = 3_600
scripts = []


@dataclass
class Month:
    pass


@type_subscription("notes")
class Payroll(Numbers):
    @idempotent
    @message_handler
    async def on_month(self, message: Month, ctx: MessageContext) -> None:
        started.append("attempt")
        await scripts[0](self)


@type_subscription("notes")
@concurrency(per_agent=1)
class SerialPayroll(Payroll):
    pass


@type_subscription("notes")
@persistent(False)
class PayrollInMemory(Payroll):
    pass


class Calendar(Numbers):
    @message_handler
    async def on_month(self, message: Month, ctx: MessageContext) -> None:
        await self.publish_message(message, NOTES)
        self.numbers.append(1)


class RepeatingCalendar(Numbers):
    @message_handler
    async def on_month(self, message: Month, ctx: MessageContext) -> None:
        await self.publish_message(message, NOTES)
        raise TimeoutError


async def pay(delay_s=0):
    await asyncio.sleep(delay_s)
    started.append("paid")


async def mail():
    raise ConnectionError("no mail server")


async def mail_at_third_try():
    if started.count("attempt") < 3:
        await mail()


async def in_sequence(agent):
    await step("pay", pay)
    await step("mail", mail)


async def outside_a_step(agent):
    await step("pay", pay)
    await mail()


async def in_a_task(agent):
    await asyncio.create_task(step("pay", pay))
    await mail()


async def while_it_runs(agent):
    await asyncio.gather(step("pay", pay, 0.2), step("mail", mail))


async def in_an_outer_step(agent):
    await step("all", in_sequence, agent)


async def in_a_recorded_function(agent):
    async def run_agent():
        await pay()
        await mail()

    await recorded("clerk", run_agent)


async def with_a_change(agent):
    agent.numbers.append(1)
    await in_sequence(agent)


async def with_an_unstorable_change(agent):
    agent.numbers.append(666)
    await in_sequence(agent)


async def in_an_outage(agent):
    await step("pay", pay)
    raise StateStoreError("no mail server, since the store is away", committed=False)


async def with_a_timeout(agent):
    await step("pay", pay)
    await step.options(timeout_s=1)("no mail server", asyncio.sleep, 5)


@pytest.fixture
def run(wired, data, start_host):
    async def run(how, script, cls=Payroll, store=MemoryRecordStore):
        scripts[:] = [script]
        host = wired.make(state=store(data))
        await cls.register(host, "payroll", cls)
        await within(host.start())
        if how == "durable":
            await host.publish_message(Month(), NOTES, durable=True)
        elif how == "outbox":
            await (await start_host(Calendar)).send_message(Month(), AgentId("calendar", "1"))
        elif how:
            await host.remind(PAYROLL, Month(), every_s=HOUR_S if how == "periodic" else None, name="it")
        return host

    return run


def letters(data):
    return [one for one in stored(data) if one.dead]


KINDS = ["once", "periodic", "durable", "outbox"]


@pytest.mark.parametrize("how", KINDS)
@pytest.mark.parametrize("cls", [Payroll, SerialPayroll, PayrollInMemory])
@pytest.mark.parametrize("script", [in_sequence, with_a_change, with_an_unstorable_change, in_an_outage])
async def test_handler_that_raises_after_a_step_is_a_dead_letter(run, data, how, cls, script):
    host = await run(how, script, cls)
    await asyncio.sleep(60)
    [letter] = letters(data)
    assert (started, host.dead_letters_count) == (["attempt", "paid"], 1)
    assert all(text in letter.error for text in ("'pay'", "runtime.submit(", "no mail server"))


@pytest.mark.parametrize("how", ["once", "durable"])
@pytest.mark.parametrize(
    "script", [outside_a_step, in_a_task, while_it_runs, in_an_outer_step, in_a_recorded_function, with_a_timeout]
)
async def test_step_counts_wherever_the_handler_has_taken_it(run, data, how, script):
    await run(how, script)
    await asyncio.sleep(60)
    [letter] = letters(data)
    assert (started, "runtime.submit(" in letter.error) == (["attempt", "paid"], True)


@pytest.mark.parametrize("how", ["once", "durable"])
async def test_handler_that_is_cancelled_by_its_own_code_after_a_step_is_a_dead_letter(run, data, how):
    async def script(agent):
        await step("pay", pay)
        raise asyncio.CancelledError

    await run(how, script)
    await asyncio.sleep(60)
    assert (started, len(letters(data))) == (["attempt", "paid"], 1)


@pytest.mark.parametrize("store", [MemoryRecordStore, MemoryStore], ids=["records", "rows"])
async def test_periodic_reminder_keeps_its_schedule(run, store):
    await run("periodic", in_sequence, store=store)
    await asyncio.sleep(HOUR_S + 60)
    assert started == 2 * ["attempt", "paid"]


@pytest.mark.parametrize("how", KINDS)
async def test_handler_whose_first_step_fails_is_retried(run, data, how):
    async def script(agent):
        await step("mail", mail_at_third_try)
        await step("pay", pay)

    await run(how, script)
    await asyncio.sleep(60)
    assert (started, letters(data)) == (3 * ["attempt"] + ["paid"], [])


@pytest.mark.parametrize("how", ["once", "durable"])
async def test_task_of_a_handler_that_will_be_retried_starts_no_step(run, data, how):
    async def pay_later():
        await asyncio.sleep(0.2)
        await step("pay", pay)

    await run(how, lambda agent: asyncio.gather(pay_later(), step("mail", mail_at_third_try)))
    await asyncio.sleep(60)
    assert (started, letters(data)) == (3 * ["attempt"] + ["paid"], [])


@pytest.mark.parametrize("how", ["once", "durable", "outbox"])
async def test_operator_can_retry_the_dead_letter(run, data, how):
    await run(how, in_sequence)
    await eventually(lambda: letters(data))
    scripts[0] = lambda agent: pay()
    await retry_letter(data)
    await eventually(lambda: started == 2 * ["attempt", "paid"] and not stored(data), 120)


@pytest.mark.parametrize("cls", [Payroll, SerialPayroll])
async def test_event_is_not_repeated_when_its_job_publishes_it_again(run, start_host, data, cls):
    await run("", in_sequence, cls)
    host = await start_host(RepeatingCalendar)
    job = await host.submit(Month(), AgentId("repeatingcalendar", "1"), retry=Retry(attempts=3))
    with pytest.raises(TimeoutError):
        await job.result()
    await asyncio.sleep(60)
    assert (started, len(letters(data))) == (["attempt", "paid"], 1)


async def test_reminder_that_a_stop_cuts_off_after_a_step_runs_again(wired, run, data):
    async def script(agent):
        await step("pay", pay)
        await gates["mail"].wait()

    host = await run("once", script)
    await eventually(lambda: "paid" in started)
    await host.stop()
    gates["mail"].set()
    await run("", script)
    await eventually(lambda: started == 2 * ["attempt", "paid"] and not stored(data), 120)
