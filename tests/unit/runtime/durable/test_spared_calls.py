"""Without a lock, a persisted agent's handler is cancelled only if it has changed nothing. Otherwise it finishes."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

import pytest
from autogen_core import AgentId, CancellationToken, MessageContext, RoutedAgent, TopicId, TypeSubscription, event, rpc

from tests.support.clusters import eventually
from tests.support.mistakes import messages_named
from tests.unit.runtime.durable.workers import WORKER, Work, Worker, gates, started
from zmqagents import CallTimeoutError, DeliveryError, persistent, send_part
from zmqagents.runtime.activations.change_watch import MAX_COMPARED_BYTES

ANN, FRONT = AgentId("bank", "ann"), AgentId("front", "1")
UNTOUCHED, TRANSFERRED = {"checking": 100, "savings": 0}, {"checking": 90, "savings": 10}


@dataclass
class Transfer:
    amount: int = 10
    check: str = ""
    """The gate that it awaits before the debit."""
    parts: int = 0
    fails: bool = False


@dataclass
class Credit:
    amount: int


class Bank(RoutedAgent):
    padding = ""

    def __init__(self):
        super().__init__("Debits, calls another agent with its token, and credits")
        self.accounts = dict(UNTOUCHED)

    @rpc
    async def on_transfer(self, message: Transfer, ctx: MessageContext) -> int:
        try:
            started.append("check")
            if message.check:
                await gates[message.check].wait()
            self.accounts["checking"] -= message.amount
            for number in range(message.parts):
                await send_part(number)
            await self.send_message(
                Work("clearing", gate="clearing"), WORKER, cancellation_token=ctx.cancellation_token
            )
            if message.fails:
                raise LookupError("no such account")
            self.accounts["savings"] += message.amount
            return self.accounts["savings"]
        finally:
            started.append("cancelled" if ctx.cancellation_token.is_cancelled() else "ended")

    @rpc
    async def on_credit(self, message: Credit, ctx: MessageContext) -> None:
        self.accounts["checking"] += message.amount

    @event
    async def on_salary(self, message: int, ctx: MessageContext) -> None:
        self.accounts["checking"] += message
        started.append("salary")

    async def save_state(self):
        return {"accounts": self.accounts, "padding": self.padding}

    async def load_state(self, state):
        self.accounts = state["accounts"]


class Front(RoutedAgent):
    def __init__(self):
        super().__init__("Passes a transfer on with its token")

    @rpc
    async def on_transfer(self, message: Transfer, ctx: MessageContext) -> int:
        return await self.send_message(message, ANN, cancellation_token=ctx.cancellation_token)


Clearing = persistent(False)(type("Worker", (Worker,), {}))


def bank(**members):
    return type("Bank", (Bank,), members)


@pytest.fixture
async def host(start_host):
    return await start_host(Bank, Front, Clearing)


@pytest.fixture(params=["local", "remote"])
async def caller(request, wired, host):
    return host if request.param == "local" else await wired.host()


async def begin(runtime, message, mark="clearing", agent=ANN, **options):
    """The task of a call whose handler has got as far as the mark."""
    count = started.count(mark)
    call = asyncio.ensure_future(runtime.send_message(message, agent, **options))
    await eventually(lambda: started.count(mark) > count)
    return call


async def give_up(call):
    call.cancel()
    await asyncio.sleep(10)  # far beyond cancel_grace_s, in virtual time


async def time_out(runtime, message, agent=ANN, **options):
    with pytest.raises(CallTimeoutError):
        await runtime.send_message(message, agent, timeout_s=1, **options)
    await asyncio.sleep(10)


async def accounts_at_the_end(runtime):
    gates["clearing"].set()
    await eventually(lambda: started.count("check") == started.count("ended") + started.count("cancelled"))
    return (await runtime.agent_save_state(ANN))["accounts"]


# -- a handler that has changed the state --------------------------------------------------------------------------


async def test_retry_after_a_timeout_gets_the_outcome_of_the_first_run(caller):
    await time_out(caller, Transfer(), message_id="order-1")
    retry = asyncio.ensure_future(caller.send_message(Transfer(), ANN, message_id="order-1"))
    assert await accounts_at_the_end(caller) == TRANSFERRED
    assert await retry == 10
    assert started == ["check", "clearing", "ended"]


async def test_handler_finishes_if_its_caller_cancels_a_call_without_an_id(caller):
    await give_up(await begin(caller, Transfer()))
    assert await accounts_at_the_end(caller) == TRANSFERRED
    assert started[-1] == "ended"


@pytest.mark.parametrize("gives_up", ["deadline", "cancellation"])
async def test_handler_finishes_if_its_caller_is_a_handler_that_is_cancelled(caller, gives_up):
    if gives_up == "deadline":
        await time_out(caller, Transfer(), FRONT)
    else:
        await give_up(await begin(caller, Transfer(), agent=FRONT))
    assert await accounts_at_the_end(caller) == TRANSFERRED
    assert started[-1] == "ended"


async def test_parts_are_discarded_once_the_reader_has_left(caller):
    async with caller.stream(Transfer(parts=1_000), ANN) as parts:
        await anext(aiter(parts))
    await asyncio.sleep(10)
    assert await accounts_at_the_end(caller) == TRANSFERRED


async def test_stream_that_times_out_does_not_block_its_handler(caller):
    async with caller.stream(Transfer(parts=1_000), ANN, timeout_s=1):
        await asyncio.sleep(10)
        assert await accounts_at_the_end(caller) == TRANSFERRED


@pytest.mark.parametrize("by", ["call", "event"])
async def test_debit_is_not_hidden_by_a_credit_of_the_same_amount(host, by):
    await host.add_subscription(TypeSubscription("salaries", "bank"))
    call = await begin(host, Transfer())
    if by == "call":
        await host.send_message(Credit(10), ANN)
    else:
        await host.publish_message(10, TopicId("salaries", "ann"))
        await eventually(lambda: "salary" in started)
    await give_up(call)
    assert await accounts_at_the_end(host) == {"checking": 100, "savings": 10}


async def test_handler_that_has_changed_the_state_beside_another_finishes(host):
    hung = await begin(host, Transfer(check="fraud"), "check")
    await give_up(await begin(host, Transfer()))
    await give_up(hung)
    assert await accounts_at_the_end(host) == TRANSFERRED
    assert started[-2:] == ["cancelled", "ended"]


@pytest.mark.parametrize("is_callee_remote", [False, True])
async def test_handler_finishes_if_its_retry_would_call_a_persisted_agent_again(start_host, is_callee_remote):
    host = await start_host(Bank, *([] if is_callee_remote else [Worker]))
    if is_callee_remote:
        await start_host(Worker)
    await time_out(host, Transfer(0), message_id="order-1")
    gates["clearing"].set()
    await host.send_message(Transfer(0), ANN, message_id="order-1")
    assert started == ["check", "clearing", "ended"]


async def test_debit_that_restores_the_stored_state_counts_as_a_change(start_host):
    host = await start_host(persistent(every_s=600)(bank()), Clearing)
    await host.send_message(Credit(0), ANN)
    await asyncio.sleep(601)
    await host.send_message(Credit(10), ANN)
    await give_up(await begin(host, Transfer()))
    assert await accounts_at_the_end(host) == {"checking": 100, "savings": 10}


async def test_state_that_cannot_be_compared_counts_as_changed(start_host):
    async def save_state(self):
        await asyncio.sleep(0.01)
        return await Bank.save_state(self)

    host = await start_host(bank(save_state=save_state), Clearing)
    await time_out(host, Transfer())
    assert await accounts_at_the_end(host) == TRANSFERRED


async def test_applications_own_token_cancels_a_local_handler_whose_retry_is_then_refused(host):
    token = CancellationToken()
    call = await begin(host, Transfer(), message_id="order-1", cancellation_token=token)
    token.cancel()
    await asyncio.wait([call])
    assert await accounts_at_the_end(host) == {"checking": 90, "savings": 0}
    with pytest.raises(DeliveryError, match="is not run again"):
        await host.send_message(Transfer(), ANN, message_id="order-1")


async def test_class_that_opts_out_is_cancelled_with_its_changes(start_host):
    host = await start_host(persistent(roll_back=False)(bank()), Clearing)
    await give_up(await begin(host, Transfer()))
    assert await accounts_at_the_end(host) == {"checking": 90, "savings": 0}


async def test_stop_cancels_a_handler_that_was_spared(start_host):
    host = await start_host(Bank, Clearing, drain_timeout_s=1)
    await time_out(host, Transfer())
    await host.stop()
    assert started == ["check", "clearing", "ended"]


# -- a handler that has changed nothing ----------------------------------------------------------------------------


@pytest.mark.parametrize("earlier", ["nothing", "a committed call", "a running call"])
async def test_hung_handler_is_cancelled_and_its_retry_runs(caller, earlier):
    if earlier == "a committed call":
        await caller.send_message(Credit(0), ANN)
    elif earlier == "a running call":
        running = await begin(caller, Transfer(0))
    await time_out(caller, Transfer(check="fraud"), message_id="order-1")
    assert started[-1] == "cancelled"
    gates["fraud"].set()
    gates["clearing"].set()
    assert await caller.send_message(Transfer(check="fraud"), ANN, message_id="order-1") == 10
    if earlier == "a running call":
        await running


async def test_calls_that_only_read_do_not_keep_a_hung_handler_alive(caller):
    call = await begin(caller, Transfer(check="fraud"), "check")
    await caller.send_message(Credit(0), ANN)
    await give_up(call)
    assert started == ["check", "cancelled"]


@pytest.mark.parametrize("by", ["call", "event", "earlier call"])
async def test_change_of_another_handler_does_not_keep_a_hung_handler_alive(host, by):
    await host.add_subscription(TypeSubscription("salaries", "bank"))
    if by == "earlier call":
        earlier = await begin(host, Transfer(check="slow"), "check")
    call = await begin(host, Transfer(check="fraud"), "check")
    if by == "call":
        await host.send_message(Credit(5), ANN)
    elif by == "event":
        await host.publish_message(5, TopicId("salaries", "ann"))
        await eventually(lambda: "salary" in started)
    else:
        gates["slow"].set()
        gates["clearing"].set()
        await earlier
    await give_up(call)
    assert started[-1] == "cancelled"


async def test_handler_cannot_begin_a_change_after_it_was_cancelled(caller):
    call = await begin(caller, Transfer(check="fraud"), "check")
    call.cancel()
    await asyncio.sleep(0.2)  # less than cancel_grace_s
    gates["fraud"].set()
    assert await accounts_at_the_end(caller) == UNTOUCHED


async def test_nested_call_ends_with_a_handler_that_is_cancelled(caller):
    await time_out(caller, Transfer(0))
    assert started == ["check", "clearing", "cancelled"]


async def test_deadline_holds_if_the_caller_is_lost(wired, host):
    caller = await wired.host()
    call = await begin(caller, Transfer(0), timeout_s=30)
    wired.kill(caller)
    await asyncio.sleep(31)
    call.cancel()
    assert started == ["check", "clearing", "cancelled"]


@pytest.mark.parametrize(
    ("amount", "lasts_s", "times_out"), [(0, 0.5, True), (10, 0.5, True), (0, 9, True), (10, 9, False)]
)
async def test_call_of_a_background_task_times_out_unless_its_handler_is_spared(start_host, amount, lasts_s, times_out):
    tasks = []

    @rpc
    async def on_credit(self, message: Credit, ctx: MessageContext) -> None:
        tasks.append(asyncio.create_task(self.send_message(Work("clearing", gate="clearing"), WORKER)))
        self.accounts["checking"] += message.amount
        await asyncio.sleep(lasts_s)

    host = await start_host(bank(on_credit=on_credit), Clearing)
    await asyncio.gather(host.send_message(Credit(amount), ANN, timeout_s=1), return_exceptions=True)
    await asyncio.sleep(20)
    gates["clearing"].set()
    [outcome] = await asyncio.gather(*tasks, return_exceptions=True)
    assert type(outcome) is (CallTimeoutError if times_out else str)


async def test_large_state_is_compared_for_a_call_with_a_deadline(start_host):
    host = await start_host(persistent(every_s=5)(bank(padding="x" * MAX_COMPARED_BYTES)), Clearing)
    await host.send_message(Credit(0), ANN)
    await asyncio.sleep(6)
    await host.send_message(Credit(1), ANN)
    await time_out(host, Transfer(check="fraud"))
    assert started == ["check", "cancelled"]


# -- exceptions that no caller hears of ----------------------------------------------------------------------------


async def test_exception_is_logged_if_the_caller_has_given_up(caller, caplog):
    await time_out(caller, Transfer(fails=True))
    await accounts_at_the_end(caller)
    await eventually(lambda: messages_named(caplog, "call-failed-unheard"))
    assert "LookupError: no such account" in caplog.text


async def test_exception_is_logged_if_the_caller_is_lost(wired, start_host, caplog):
    await start_host(persistent(False)(bank()), Clearing)
    caller = await wired.host()
    call = await begin(caller, Transfer(fails=True))
    wired.kill(caller)
    await asyncio.sleep(30)
    call.cancel()
    gates["clearing"].set()
    await eventually(lambda: messages_named(caplog, "call-failed-unheard"))
    assert [record.levelname for record in caplog.records if "no such account" in (record.exc_text or "")] == ["ERROR"]


async def test_exception_is_not_logged_if_the_caller_gets_it(caller, caplog):
    gates["clearing"].set()
    with pytest.raises(LookupError):
        await caller.send_message(Transfer(fails=True), ANN, timeout_s=60)
    assert not messages_named(caplog, "call-failed-unheard")


async def test_deadline_that_ends_a_nested_call_is_not_logged(caller, caplog):
    await time_out(caller, Transfer(check="fraud"), FRONT)
    assert not messages_named(caplog, "call-failed-unheard")
