"""With ``per_agent=1``, a call that is cut off or a reminder that fails changes the state once, retries included."""

from __future__ import annotations

import asyncio
import math
from dataclasses import dataclass

import pytest
from autogen_core import AgentId, DefaultInterventionHandler, DropMessage, MessageContext, RoutedAgent, rpc

from tests.support.clusters import eventually, instance_of, joined_peers, node_of
from tests.support.internals import registry_of
from tests.twins.records import MemoryRecordStore
from tests.twins.store import MemoryStore
from tests.unit.runtime.durable.workers import WORKER, Work, Worker, gates, started
from zmqagents import (
    ConfigError,
    DeliveryError,
    Retry,
    StateError,
    concurrency,
    idempotent,
    interleave,
    persistent,
    send_part,
    step,
)
from zmqagents.runtime.durable.core.message import RetryPolicy
from zmqagents.runtime.inspection.inspector import await_stack

ANN = AgentId("account", "ann")


@dataclass
class Deposit:
    amount: int = 100
    failures: int = 0
    gate: str = "provider"
    nested: str = ""
    """The gate of a re-entrant call that it makes first."""
    swallows: bool = False
    fails_late: bool = False
    calls: str = ""
    """The gate of a call to another agent."""
    passes_id: bool = False


@dataclass
class Repeatable(Deposit):
    pass


@dataclass
class Note:
    """Is interleaved. It changes the state before and after its gate."""

    text: str = ""
    later: str = ""
    gate: str = ""
    bonus: int = 0
    in_task: bool = False


@dataclass
class Nested:
    gate: str


@concurrency(per_agent=1)
class Account(RoutedAgent):
    def __init__(self):
        super().__init__("Books a deposit before it is confirmed")
        self.balance, self.notes = 0, []

    @rpc
    async def on_deposit(self, message: Deposit, ctx: MessageContext) -> int:
        self.balance += message.amount
        if message.nested:
            await self.send_message(Nested(message.nested), self.id)
        if message.calls:
            message_id = ctx.message_id if message.passes_id else None
            await self.send_message(Work("bank", gate=message.calls), WORKER, message_id=message_id)
        started.append("deposit")
        await send_part("booked")
        if started.count("deposit") <= message.failures:
            raise ConnectionError("the mail server is down")
        try:
            if message.gate:
                await gates[message.gate].wait()
        except asyncio.CancelledError:
            if not message.swallows:
                raise
        if message.fails_late:
            raise ConnectionError("the provider has refused")
        return self.balance

    @idempotent
    @rpc
    async def on_repeatable(self, message: Repeatable, ctx: MessageContext) -> int:
        return await self.on_deposit(Deposit(message.amount), ctx)

    @rpc
    async def on_nested(self, message: Nested, ctx: MessageContext) -> None:
        self.notes.append("nested")
        started.append("nested")
        await asyncio.sleep(0)
        await gates[message.gate].wait()

    @interleave
    @rpc
    async def on_note(self, message: Note, ctx: MessageContext) -> None:
        self.balance += message.bonus
        await (asyncio.create_task(self._note(message.text)) if message.in_task else self._note(message.text))
        started.append("note")
        if message.gate:
            await gates[message.gate].wait()
        await self._note(message.later)

    async def _note(self, text):
        self.notes += [text] if text else []

    async def save_state(self):
        return {"balance": self.balance, "notes": self.notes}

    async def load_state(self, state):
        self.balance, self.notes = state["balance"], state["notes"]


def account(**options):
    return persistent(**options)(type("Account", (Account,), {}))


@pytest.fixture(autouse=True)
def _quick_retries(monkeypatch):
    monkeypatch.setattr("zmqagents.runtime.durable.core.message.REMINDER_RETRY", RetryPolicy(attempts=3, backoff_ms=1))


@pytest.fixture(params=["new", "stored", "every_s", "pinned"])
async def bank(request, start_host):
    """A host of ANN, for each way in which the state before a turn is known."""
    if request.param == "pinned":
        host = await start_host(type("Other", (Account,), {}))
        await Account().register_instance(host, ANN)
        return host
    host = await start_host(account(every_s=600 if request.param == "every_s" else 0))
    if request.param != "new":
        await host.send_message(Note(), ANN)
    started.clear()
    return host


async def begin(runtime, message, mark="deposit", **options):
    """The task of a call whose handler has got as far as the mark."""
    count = started.count(mark)
    call = asyncio.ensure_future(runtime.send_message(message, ANN, **options))
    await eventually(lambda: started.count(mark) > count)
    return call


async def cut_off(runtime, call):
    """Returns once the handler has released its turn."""
    call.cancel()
    await asyncio.wait([call])
    await runtime.send_message(Deposit(0, gate=""), ANN)


async def retried(runtime, message=None):
    """The state after the retry of the call "a"."""
    gates["provider"].set()
    await runtime.send_message(message or Deposit(), ANN, message_id="a")
    return await runtime.agent_save_state(ANN)


async def reminded(runtime, message):
    await runtime.remind(ANN, message, name="fee")
    while await runtime.reminders(ANN):  # noqa: ASYNC110 - nothing announces the end of a reminder
        await asyncio.sleep(0.01)
    return await runtime.agent_save_state(ANN)


def warnings_with(caplog, text):
    return [one.getMessage() for one in caplog.records if text in one.getMessage()]


# -- calls ---------------------------------------------------------------------------------------------------------


async def test_cancelled_call_changes_the_state_once(bank):
    await bank.send_message(Deposit(5, gate=""), ANN)
    await cut_off(bank, await begin(bank, Deposit(), message_id="a"))
    assert await retried(bank) == {"balance": 105, "notes": []}


async def test_first_call_of_an_agent_is_rolled_back_to_its_initial_state(bank):
    await cut_off(bank, await begin(bank, Deposit(), message_id="a"))
    assert await retried(bank) == {"balance": 100, "notes": []}


@pytest.mark.parametrize("is_remote", [False, True])
async def test_call_that_times_out_changes_the_state_once(wired, start_host, is_remote):
    host = await start_host(Account, cancel_grace_s=0.01)
    caller = await wired.host() if is_remote else host
    await caller.send_message(Note(), ANN)
    with pytest.raises(TimeoutError):
        await caller.send_message(Deposit(), ANN, message_id="a", timeout_s=0.2)
    assert await caller.send_message(Deposit(0, gate=""), ANN) == 0
    assert await retried(caller) == {"balance": 100, "notes": []}


async def test_queued_call_runs_on_the_restored_state(bank):
    call = await begin(bank, Repeatable())
    queued = asyncio.ensure_future(bank.send_message(Deposit(5, gate=""), ANN))
    await bank.send_message(Note(), ANN)
    call.cancel()
    assert await queued == 5


async def test_stream_that_its_reader_leaves_is_rolled_back(wired, start_host):
    await start_host(Account)
    caller = await wired.host()
    async with caller.stream(Repeatable(), ANN) as parts:
        await anext(aiter(parts))
    assert await caller.send_message(Deposit(0, gate=""), ANN) == 0


@pytest.mark.parametrize("every_s", [0, 600])
async def test_call_that_a_stop_cuts_off_leaves_its_successor_only_the_changes_of_others(wired, start_host, every_s):
    host = await start_host(account(every_s=every_s), drain_timeout_s=0.05)
    caller = await wired.host()
    call = await begin(caller, Repeatable())
    await caller.send_message(Note("answered"), ANN)
    await start_host(account(every_s=every_s))
    await eventually(lambda: joined_peers(host) == 2 and len(node_of(host).directory.hosts("account")) == 2)
    await host.stop()
    gates["provider"].set()
    await call
    assert await caller.agent_save_state(ANN) == {"balance": 100, "notes": ["answered"]}


async def test_repeated_cancellation_does_not_interrupt_the_rollback(bank):
    call = await begin(bank, Deposit(), message_id="a")
    await bank.send_message(Note("answered"), ANN)
    while call.cancel():  # noqa: ASYNC110 - in each iteration of the event loop
        await asyncio.sleep(0)
    assert await retried(bank) == {"balance": 100, "notes": ["answered"]}


async def test_call_without_a_message_id_is_rolled_back_too(bank):
    await cut_off(bank, await begin(bank, Deposit()))
    assert (await bank.agent_save_state(ANN))["balance"] == 0


@pytest.mark.parametrize("is_remote", [False, True])
async def test_call_whose_nested_call_reaches_the_deadline_is_rolled_back(wired, start_host, is_remote):
    host = await start_host(Account, persistent(False)(type("Worker", (Worker,), {})))
    caller = await wired.host() if is_remote else host
    message = Deposit(gate="", calls="provider")
    with pytest.raises(TimeoutError):
        await caller.send_message(message, ANN, message_id="a", timeout_s=0.2)
    assert await caller.send_message(Deposit(0, gate=""), ANN) == 0
    assert await retried(caller, message) == {"balance": 100, "notes": []}


@pytest.mark.parametrize("amount", [0, 100])
@pytest.mark.parametrize("gate", ["bank", "provider"])  # the nested call has responded, or still runs
async def test_retry_is_refused_if_it_would_call_a_persisted_agent_again(wired, start_host, gate, amount):
    await start_host(Account)
    await start_host(Worker)
    caller = await wired.host()
    gates["bank"].set()
    with pytest.raises(TimeoutError):
        await caller.send_message(Deposit(amount, calls=gate), ANN, message_id="a", timeout_s=5)
    await caller.send_message(Deposit(0, gate=""), ANN)
    with pytest.raises(DeliveryError, match=r"is not run again.*message_id=ctx\.message_id"):
        await retried(caller, Deposit(amount, calls=gate))
    assert ((await caller.agent_save_state(ANN))["balance"], started.count("bank")) == (0, 1)


async def test_retry_runs_if_the_handler_passes_its_id_on(start_host):
    host = await start_host(Account, Worker)
    message = Deposit(calls="provider", passes_id=True)
    await cut_off(host, await begin(host, message, "bank", message_id="a"))
    assert await retried(host, message) == {"balance": 100, "notes": []}
    assert started.count("bank") == 1


async def test_call_that_raises_keeps_its_changes_and_its_exception(bank):
    for _ in range(2):
        with pytest.raises(ConnectionError):
            await bank.send_message(Deposit(failures=1), ANN, message_id="a")
    assert (await bank.agent_save_state(ANN))["balance"] == 100


async def test_handler_that_swallows_the_cancellation_stores_its_outcome(bank):
    await cut_off(bank, await begin(bank, Deposit(swallows=True), message_id="a"))
    assert await bank.send_message(Deposit(swallows=True), ANN, message_id="a") == 100


async def test_agent_is_not_reloaded_if_the_call_has_changed_nothing(bank, caplog):
    call = await begin(bank, Deposit(0), message_id="a")
    instance = instance_of(bank, str(ANN))
    await bank.send_message(Note("answered"), ANN)
    await cut_off(bank, call)
    assert instance_of(bank, str(ANN)) is instance
    assert not warnings_with(caplog, "roll_back")


async def test_log_names_the_discarded_keys_once_for_each_handler(bank, caplog):
    for message in (Deposit(4711), Deposit(4711), Repeatable(4711)):
        call = await begin(bank, message, message_id="a")
        await bank.send_message(Note("answered"), ANN)
        await cut_off(bank, call)
    first, second = warnings_with(caplog, "@persistent(roll_back=False)")
    assert "Account for Deposit was cut off, so its changes to 'balance' were discarded" in first
    assert "for Repeatable" in second
    assert "4711" not in first


async def test_stack_of_a_handler_that_may_be_rolled_back_shows_where_it_waits(start_host):
    host = await start_host(Account)
    call = await begin(host, Deposit(), message_id="a")
    assert "on_deposit" in repr([await_stack(task) for task in asyncio.all_tasks()])
    await cut_off(host, call)


# -- other handlers during the turn --------------------------------------------------------------------------------


async def test_answered_interleaved_call_keeps_its_changes_and_its_outcome(bank):
    call = await begin(bank, Deposit(), message_id="a")
    await bank.send_message(Note("answered"), ANN, message_id="b")
    await cut_off(bank, call)
    await bank.send_message(Note("answered"), ANN, message_id="b")
    assert await retried(bank) == {"balance": 100, "notes": ["answered"]}


async def test_interleaved_call_that_began_before_the_turn_keeps_its_changes(bank):
    note = await begin(bank, Note("before", "during", gate="note"), "note")
    call = await begin(bank, Deposit(), message_id="a")
    gates["note"].set()
    await note
    await cut_off(bank, call)
    assert await retried(bank) == {"balance": 100, "notes": ["before", "during"]}


async def test_earlier_call_whose_commit_is_in_flight_is_not_failed(wired, data):
    class Slow(MemoryRecordStore):
        async def transact(self, transactions):
            if any(one.changes for one in transactions):
                await gates["store"].wait()
            return await super().transact(transactions)

        async def outcomes(self, asked):
            started.append("lookup")
            await gates["lookup"].wait()
            return await super().outcomes(asked)

    host = await wired.host(Account, state=Slow(data))
    gates["store"].set()
    await host.send_message(Note(), ANN)
    gates["store"].clear()
    call = await begin(host, Deposit(), "lookup", message_id="a")
    note = await begin(host, Note("earlier"), "note")
    gates["lookup"].set()
    await eventually(lambda: "deposit" in started)
    call.cancel()
    await host.send_message(Note("answered"), ANN)
    gates["store"].set()
    await note
    assert await retried(host) == {"balance": 100, "notes": ["earlier", "answered"]}


async def test_interleaved_call_that_has_not_started_runs_on_the_restored_state(wired, data):
    class Slow(MemoryRecordStore):
        async def outcomes(self, asked):
            if "deposit" in started:
                started.append("lookup")
                await gates["lookup"].wait()
            return await super().outcomes(asked)

    host = await wired.host(Account, state=Slow(data))
    call = await begin(host, Deposit(), message_id="a")
    note = await begin(host, Note("late"), "lookup", message_id="b")
    call.cancel()
    await eventually(lambda: str(ANN) not in registry_of(host).catalog.instances)
    gates["lookup"].set()
    await note
    assert await retried(host) == {"balance": 100, "notes": ["late"]}


@pytest.mark.parametrize("iterations", range(16))
async def test_interleaved_call_that_races_with_the_rollback_is_kept_if_it_succeeds(start_host, iterations):
    host = await start_host(Account)
    call = await begin(host, Deposit(), message_id="a")
    registry_of(host).catalog.states.get(str(ANN)).checked_s = -math.inf  # as after a long turn
    actions = [call.cancel, lambda: asyncio.ensure_future(host.send_message(Note("racing"), ANN))]
    first = actions.pop(iterations % 2)()
    for _ in range(iterations // 2):
        await asyncio.sleep(0)
    second = actions.pop()()
    [error] = await asyncio.gather(first if iterations % 2 else second, return_exceptions=True)
    assert await retried(host) == {"balance": 100, "notes": [] if isinstance(error, StateError) else ["racing"]}


async def test_answered_reentrant_call_keeps_its_changes_which_no_retry_repeats(bank):
    gates["nested"].set()
    await cut_off(bank, await begin(bank, Deposit(nested="nested"), message_id="a"))
    with pytest.raises(DeliveryError, match="is not run again"):
        await retried(bank, Deposit(nested="nested"))
    assert await bank.agent_save_state(ANN) == {"balance": 0, "notes": ["nested"]}


async def test_reentrant_call_that_is_cut_off_too_is_rolled_back(bank):
    await cut_off(bank, await begin(bank, Deposit(nested="nested"), "nested", message_id="a"))
    gates["nested"].set()
    assert await retried(bank, Deposit(nested="nested")) == {"balance": 100, "notes": ["nested"]}


async def test_state_that_is_loaded_during_the_turn_stays(bank):
    call = await begin(bank, Deposit(), message_id="a")
    await bank.agent_load_state(ANN, {"balance": 100, "notes": ["loaded"]})
    await cut_off(bank, call)
    assert (await bank.agent_save_state(ANN))["notes"] == ["loaded"]


async def test_running_interleaved_call_is_told_that_its_changes_are_lost(bank):
    call = await begin(bank, Deposit(), message_id="a")
    note = await begin(bank, Note("running", gate="note"), "note")
    await cut_off(bank, call)
    gates["note"].set()
    with pytest.raises(StateError, match=r"not committed.*rolled back"):
        await note
    assert await retried(bank) == {"balance": 100, "notes": []}


async def test_running_interleaved_call_that_only_reads_gets_its_response(start_host):
    host = await start_host(Account)
    note = await begin(host, Note(gate="note"), "note")
    await cut_off(host, await begin(host, Deposit(), message_id="a"))
    gates["note"].set()
    assert await note is None


@pytest.mark.parametrize(
    ("note", "state"),
    [
        (Note(bonus=5), {"balance": 105, "notes": []}),
        (Note("in a task", in_task=True), {"balance": 100, "notes": ["in a task"]}),
    ],
)
async def test_changes_that_cannot_be_separated_all_stay_and_the_retry_is_refused(bank, caplog, note, state):
    call = await begin(bank, Deposit(), message_id="a")
    await bank.send_message(note, ANN)
    await cut_off(bank, call)
    with pytest.raises(DeliveryError, match="is not run again") as refusal:
        await retried(bank)
    assert refusal.value.executed is True
    assert await bank.agent_save_state(ANN) == state
    assert warnings_with(caplog, "in account/ann, and is not rolled back")


async def test_step_does_not_evade_a_refused_retry_with_a_new_id(start_host):
    class Shop(RoutedAgent):
        def __init__(self):
            super().__init__("Deposits in a step")

        @rpc
        async def on_order(self, message: str, ctx: MessageContext) -> int:
            deposit = step.options(retry=Retry(attempts=4, backoff_s=1))
            return await deposit("deposit", self.runtime.send_message, Deposit(), ANN, timeout_s=5)

    host = await start_host(Account, Shop)
    job = await host.submit("order", AgentId("shop", "1"))
    await eventually(lambda: "deposit" in started)
    await host.send_message(Note(bonus=5), ANN)
    with pytest.raises(DeliveryError, match="is not run again"):
        await job.result()
    assert started.count("deposit") == 1


# -- reminders -----------------------------------------------------------------------------------------------------


async def test_reminder_that_raises_changes_the_state_once(bank, caplog):
    assert await reminded(bank, Deposit(failures=2, gate="")) == {"balance": 100, "notes": []}
    assert len(warnings_with(caplog, "its changes to 'balance' were discarded")) == 1


async def test_reminder_whose_changes_cannot_be_separated_is_not_run_again(bank):
    ended = asyncio.ensure_future(reminded(bank, Deposit(gate="provider", fails_late=True)))
    await eventually(lambda: "deposit" in started)
    await bank.send_message(Note(bonus=5), ANN)
    gates["provider"].set()
    assert await ended == {"balance": 105, "notes": []}
    assert started.count("deposit") == 1


async def test_reminder_in_a_row_changes_the_state_once(wired):
    host = await wired.host(Account, state=MemoryStore())
    assert await reminded(host, Deposit(failures=1, gate="")) == {"balance": 100, "notes": []}


async def test_reminder_that_becomes_a_dead_letter_changes_nothing(bank):
    assert await reminded(bank, Deposit(failures=3, gate="")) == {"balance": 0, "notes": []}


async def test_reminder_whose_response_is_dropped_changes_the_state_once(start_host):
    class DropsOnce(DefaultInterventionHandler):
        async def on_response(self, message, *, sender, recipient):
            return DropMessage if started == ["deposit"] else message

    host = await start_host(Account, intervention_handlers=[DropsOnce()])
    assert await reminded(host, Deposit(gate="")) == {"balance": 100, "notes": []}
    assert started == ["deposit", "deposit"]


# -- roll_back=False -----------------------------------------------------------------------------------------------


async def test_class_that_opts_out_keeps_the_progress_of_a_call(start_host):
    host = await start_host(account(roll_back=False))
    await cut_off(host, await begin(host, Deposit(), message_id="a"))
    assert (await host.agent_save_state(ANN))["balance"] == 100


async def test_subclass_inherits_the_option_for_reminders_but_not_for_jobs(start_host):
    host = await start_host(persistent(version=2)(type("Account", (account(roll_back=False),), {})))
    assert (await reminded(host, Deposit(failures=1, gate="")))["balance"] == 200
    job = await host.submit(Deposit(failures=3, gate=""), ANN, retry=Retry(attempts=2, backoff_s=0.01))
    assert await job.result() == 300


@pytest.mark.parametrize("value", [0, "no"])
def test_option_takes_only_true_or_false(value):
    with pytest.raises(ConfigError, match="write True or False"):
        persistent(roll_back=value)
