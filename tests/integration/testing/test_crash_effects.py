"""Kills just before and after an effect, which skip the application's next lines, and effects that may repeat."""

import asyncio
import sqlite3
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from importlib import import_module
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from tests.support.effort import soak
from tests.support.timeouts import DEADLINE_S
from tests.unit.runtime.durable.steps.scripts import ACTOR, Actor, script
from zmqagents import durable_sleep, step
from zmqagents.conversations import Conversation, host
from zmqagents.testing import CrashTestWarning, crash_test, effect
from zmqagents.testing.worker import Worker

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore:only one run")]

LOST, TWICE = "'mail' happened 0 times instead of once", "'mail' happened twice instead of once"
KILL = "kill@after-effect-1"
marks, outbox = set(), []  # the application's database, and the mail service's


def send(**options):
    effect("mail", "ann", apply=lambda: outbox.append("ann"), **options)


def send_without_apply():
    effect("mail", "ann")
    outbox.append("ann")


def send_then_mark(send=send):
    if "ann" not in marks:
        send()
        marks.add("ann")


def mark_then_send(send=send):
    if "ann" not in marks:
        marks.add("ann")
        send()


def ask_then_send(send=send):
    if "ann" not in outbox:
        send()


async def setup(runtime):
    await Actor.register(runtime, "actor", Actor)


def job(program):
    """Return the arguments of ``crash_test`` for a job."""

    async def scenario(runtime, cluster):
        marks.clear()
        outbox.clear()
        handle = await runtime.submit(script(program), ACTOR, job_id="1")
        await cluster.advance(7_200)
        return await handle.result()

    return setup, scenario


def in_sync_step(work):
    return job(lambda agent: step("mail", work))


def in_async_step(work):
    async def after_a_pause():
        await asyncio.sleep(0)
        work()

    return in_sync_step(after_a_pause)


def in_thread(work):
    return in_sync_step(lambda: asyncio.to_thread(work))


def in_executor(work):
    return in_sync_step(lambda: asyncio.get_running_loop().run_in_executor(None, work))


def in_pool(work):
    def submit():
        with ThreadPoolExecutor() as pool:
            pool.submit(work).result()

    return in_thread(submit)


def in_tool(framework, work):
    build, _ = import_module(f"zmqagents.cli.checks.probes.{framework}").TURNS["approval"]

    def pay() -> str:
        """Mail the customer."""
        work()
        return "sent"

    async def scenario(runtime, cluster):
        marks.clear()
        outbox.clear()
        return (await (await Conversation(runtime, "clerk", "ann").submit("Go.")).result()).text

    shop = SimpleNamespace(
        needs_approval=False, counts={"questions": 0}, plan=lambda: "pay", pay=pay, reply=lambda: "ok"
    )
    return lambda runtime: host(runtime, lambda: build(shop), name="clerk", stream=False), scenario


def in_pydantic_ai(work):
    return in_tool("pydantic_ai", work)


def in_langgraph(work):
    return in_tool("langgraph", work)


PLACES = [in_sync_step, in_async_step, in_thread, in_executor, in_pool, in_pydantic_ai, in_langgraph]
MISTAKES = [(send_then_mark, "after", TWICE), (mark_then_send, "before", LOST)]


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize(("mistake", "side", "problem"), MISTAKES, ids=["send_then_mark", "mark_then_send"])
async def test_mistake_fails_with_apply_and_warns_without(place, mistake, side, problem):
    with pytest.raises(AssertionError, match=problem):
        await crash_test(*place(mistake), only=f"cut@{side}-apply-1")
    with pytest.warns(CrashTestWarning, match=f"(?s){problem}.*apply="):
        await crash_test(*place(lambda: mistake(send_without_apply)), only=f"cut@{side}-effect-1")


@pytest.mark.parametrize("place", [in_thread, *soak(*(one for one in PLACES if one is not in_thread))])
async def test_correct_program_passes_with_apply(place):
    await crash_test(*place(ask_then_send))


@pytest.mark.parametrize("place", [in_pydantic_ai, in_langgraph])
@pytest.mark.parametrize("side", ["before", "after"])
async def test_correct_tool_survives_a_cut(place, side):
    await crash_test(*place(ask_then_send), only=f"cut@{side}-apply-1")


async def test_two_doubtful_findings_are_one_warning_with_the_report():
    def work():
        mark_then_send(send_without_apply)
        if "bob" not in marks:
            effect("letter")
            marks.add("bob")

    with pytest.warns(
        CrashTestWarning, match=f"(?s){LOST}.*KILLED   before the effect mail.*only='cut@before"
    ) as found:
        await crash_test(*in_sync_step(work))
    assert len(found) == 1


async def test_doubtful_finding_hides_no_failure():
    async def program(agent):
        await step("log", lambda: "logged" in marks or marks.add("logged") or effect("log"))
        await step("mail", send_then_mark)

    with pytest.raises(AssertionError, match=f"(?s){TWICE}.*only='cut@after-apply-1'"):
        await crash_test(*job(program))


async def test_cuts_are_tried_beyond_max_runs():
    with pytest.raises(AssertionError, match=LOST):
        await crash_test(*in_sync_step(mark_then_send), max_runs=2)


@pytest.mark.parametrize("options", [{"only": "cut@after-apply-1 cut@after-apply-1"}, *soak({"faults": 2})])
async def test_second_fault_can_be_a_cut(options):
    def is_sent_at_most_twice(outcome):
        return len(outcome.effects["mail"]) <= 2

    with pytest.raises(AssertionError, match="only='cut@after-apply-1 cut@after-apply-1'"):
        await crash_test(*in_sync_step(send_then_mark), check=is_sent_at_most_twice, **options)


@pytest.mark.parametrize("place", [in_thread, in_executor])
async def test_thread_of_a_killed_worker_has_no_second_effect(place):
    def work():
        with lock:  # the next worker waits for the killed thread
            if not marks:
                effect("charge")
                marks.add("ann")
                effect("mail")

    lock = threading.Lock()
    with pytest.raises(AssertionError, match=LOST):
        await crash_test(*place(work), only=KILL)


@pytest.mark.parametrize("place", [in_sync_step, in_thread])
async def test_cut_runs_no_handler_of_exceptions_and_no_further_effect(place):
    def work():
        try:
            mark_then_send()
        except Exception:  # noqa: BLE001
            marks.clear()
        finally:
            effect("log")

    with pytest.raises(AssertionError, match=f"{LOST}\n\n"):
        await crash_test(*place(work), only="cut@before-apply-1")


@pytest.mark.parametrize("place", [in_sync_step, in_thread])
async def test_loop_that_catches_the_kill_ends_with_a_warning(place):
    def insist():
        while "ann" not in marks:
            with suppress(BaseException):
                send_then_mark(lambda: send(key="ann"))

    with pytest.warns(CrashTestWarning, match="killed code caught the CancelledError"):
        await crash_test(*place(insist), only="cut@after-apply-1")


async def test_cut_rolls_back_a_transaction(tmp_path):
    def work():
        with closing(sqlite3.connect(tmp_path / "app.db")) as connection, connection:
            connection.execute("begin immediate")
            send(key="ann")

    await crash_test(*in_thread(work), only="cut@before-apply-1")


async def test_no_kill_interrupts_apply():
    def deliver():
        effect("bill", key="ann")
        effect("track", key="ann")
        outbox.append("ann")

    arguments = in_thread(lambda: ask_then_send(lambda: effect("mail", apply=deliver)))
    await crash_test(*arguments, only=KILL)
    with pytest.raises(ValueError, match="not reached"):
        await crash_test(*arguments, only="cut@before-effect-1")


def test_apply_is_called_outside_a_test():
    assert effect("charge", apply=lambda: "receipt") == "receipt"
    with pytest.raises(TypeError, match="must be synchronous"):
        effect("charge", apply=lambda: asyncio.sleep(0))


# -- may_repeat ----------------------------------------------------------------------------------------------------


def notify(*names, **options):
    return lambda: [effect("mail", name, may_repeat=True, apply=list, **options) for name in names]


async def test_repeated_effect_is_told_of_may_repeat():
    with pytest.raises(AssertionError, match=f"(?s){TWICE}.*may_repeat=True"):
        await crash_test(*in_sync_step(send), only=KILL)


@pytest.mark.parametrize("options", [{}, {"only": f"{KILL} {KILL}"}, *soak({"faults": 2})])
async def test_each_crash_may_repeat_each_effect_once(options):
    await crash_test(*in_sync_step(notify("ann", "bob")), **options)


async def test_check_does_not_see_allowed_repeats():
    arguments = in_sync_step(lambda: send(key=uuid.uuid4(), may_repeat=True))
    await crash_test(*arguments, only=KILL, check=lambda one: one.effects["mail"] == [("ann",)])


async def test_repeat_of_a_key_uses_up_no_allowance():
    await crash_test(*in_sync_step(notify("ann", "ann", "ann", key="ann")), only=KILL)


@pytest.mark.parametrize("options", [{}, {"check": bool}, {"ignore": ["effects"]}])
async def test_effect_that_may_repeat_must_happen_once_without_a_crash(options):
    async def program(agent):
        notify("ann")()
        for pause in ("first", "second"):
            await durable_sleep(pause, 3_000)

    with pytest.raises(AssertionError, match=r"'mail' happened 3 times instead of once\n\nThis run had no crash"):
        await crash_test(*job(program), **options)


async def test_two_repeats_for_one_crash_fail():
    def work():
        for _ in range(2 if outbox else 1):
            send(may_repeat=True)

    with pytest.raises(AssertionError, match="happened 3 times instead of at most twice"):
        await crash_test(*in_sync_step(work), only=KILL)


async def test_effect_that_may_repeat_must_not_be_lost():
    with pytest.raises(AssertionError, match=LOST):
        await crash_test(*in_sync_step(lambda: mark_then_send(notify("ann"))), only="cut@before-apply-1")


# -- false alarms --------------------------------------------------------------------------------------------------


async def test_no_time_is_skipped_while_a_kill_from_a_thread_is_being_reported(monkeypatch):
    async def program(agent):
        await step("mail", asyncio.to_thread, ask_then_send)
        await durable_sleep("trial", 3_600)

    monkeypatch.setattr(Worker, "frames", lambda worker: time.sleep(0.3) or [])  # as beside many threads
    await crash_test(*job(program), only=KILL)


async def test_next_worker_waits_for_an_apply_in_another_thread():
    def deliver_slowly():
        is_delivering.set()
        time.sleep(0.5)
        outbox.append("ann")

    def charge():
        assert is_delivering.wait(DEADLINE_S)
        is_delivering.clear()
        effect("charge", key="ann")

    def mail():
        if outbox:
            is_delivering.set()
        else:
            effect("mail", apply=deliver_slowly)

    is_delivering = threading.Event()
    await crash_test(*in_sync_step(lambda: asyncio.gather(*map(asyncio.to_thread, [mail, charge]))), only=KILL)


async def test_first_setup_does_not_count_against_the_timeout():
    async def importing(runtime):
        await asyncio.sleep(0.3)

    with pytest.raises(KeyError, match="the scenario has begun"):
        await crash_test(importing, AsyncMock(side_effect=KeyError("the scenario has begun")), timeout_s=0.1)


async def test_lock_of_a_killed_worker_is_explained_and_released_in_setup(tmp_path):
    async def work():
        connections.append(connection := sqlite3.connect(tmp_path / "app.db", timeout=0))
        connection.execute("begin immediate")
        send(key="ann")
        await asyncio.sleep(0)
        connection.close()

    async def closing_setup(runtime):
        for connection in connections:
            connection.close()
        await setup(runtime)

    connections = []
    _, scenario = in_sync_step(work)
    with pytest.raises(AssertionError, match=r"(?s)database is locked.*close the previous worker's\s+connections"):
        await crash_test(setup, scenario, only=KILL)
    await crash_test(closing_setup, scenario, only=KILL)
