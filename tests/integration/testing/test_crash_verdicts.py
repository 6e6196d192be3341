"""A crash test fails for typical mistakes, passes correct programs, and says what it has left unproven."""

import asyncio
import logging
import re
import threading
from unittest.mock import AsyncMock

import pytest
from autogen_core import TopicId

from tests.integration.testing import zoo
from tests.integration.testing.zoo import APP, LEDGER, scenario_of, setup
from tests.support.effort import soak
from zmqagents.errors import PeerLost
from zmqagents.testing import CrashTestWarning, ReplayWarning, crash_test, effect

pytestmark = pytest.mark.integration

TWICE = "effect 'charge' happened twice instead of once"
MISTAKES = {
    zoo.wrong_no_key: TWICE,
    zoo.wrong_time_in_a_keyed_request: "two different requests with the key 'j0'",
    zoo.wrong_one_key_for_two_requests: "This run had no crash",
    zoo.wrong_state_outside_steps: "is blocked: the replay would change 'items'",
    zoo.wrong_check_covers_two_effects_without_an_await: "effect 'mail' happened 0 times",
    zoo.wrong_compensation_outside_steps: "only='stop@after-effect-1'",  # so the earlier kills ran no except block
    zoo.wrong_key_drawn_in_its_step: TWICE,
    zoo.wrong_id_drawn_outside_steps: TWICE,
    zoo.wrong_effect_outside_steps: "effect 'mail' happened twice",
    zoo.wrong_attribute_set_in_a_step: "effects['charge'][0][0] differs",
    zoo.wrong_branch_on_an_unrecorded_read: "effect 'ship' happened 0 times",
    zoo.wrong_check_covers_two_effects: "effect 'mail' happened 0 times",
    zoo.wrong_call_outside_steps: "states['ledger/ann']['items'] differs\n  undisturbed: ['call']\n",
    zoo.wrong_call_with_a_random_message: "is blocked: step 'debit' would send ledger/ann another message",
}
FIRST_EFFECT = "kill@after-effect-1"
single_run = pytest.mark.filterwarnings("ignore:only one run")


@pytest.mark.parametrize("program", [*list(MISTAKES)[:6], *soak(*list(MISTAKES)[6:])])
async def test_mistake_is_found(program):
    with pytest.raises(AssertionError, match=re.escape(MISTAKES[program])):
        await crash_test(setup, scenario_of(program))


@pytest.mark.parametrize(
    "program",
    [
        zoo.right_gather,
        *soak(
            zoo.right_state_in_a_plain_step,
            zoo.right_event,
            zoo.right_signal_and_sleep,
            zoo.right_check_then_act,
            zoo.right_retry,
            zoo.right_compensation,
        ),
    ],
)
async def test_correct_program_passes_without_a_warning(program, capsys):
    await crash_test(setup, scenario_of(program))
    assert re.match(r"crash_test passed \d+ runs with crashes; effects: \w+", capsys.readouterr().out)


@pytest.mark.parametrize("program", [zoo.right_reminder, *soak(zoo.right_children, zoo.right_call_in_a_step)])
async def test_program_without_effects_passes_with_a_warning(program):
    with pytest.warns(CrashTestWarning, match="no fake called effect"):
        await crash_test(setup, scenario_of(program))


@single_run
@pytest.mark.parametrize("only", [FIRST_EFFECT, *soak(None)])
async def test_varying_values_are_named_until_the_test_ignores_them(only):
    scenario = scenario_of(zoo.right_id_and_time_in_steps)
    with pytest.warns(CrashTestWarning, match=re.escape("effects['charge'][*][0]")):
        await crash_test(setup, scenario, only=only)
    await crash_test(setup, scenario, only=only, ignore=["effects['charge'][*][0]", "result", "states[*]['items']"])


async def test_racing_jobs_pass_with_a_check():
    def check(outcome):
        assert sorted(outcome.result) == [[1], [2]]
        assert sorted(outcome.states["app/ann"]["items"]) == ["j0", "j1"]
        assert (outcome.effects["check"], outcome.effects["other"], outcome.failures) == ([(), ()], [], [])

    await crash_test(setup, scenario_of(zoo.racing_for_numbers, jobs=2), check=check)


@pytest.mark.soak
async def test_random_choice_passes_with_a_check():
    def check(outcome):
        assert outcome.effects == {f"mail {outcome.result[0][0]}": [()]}

    await crash_test(setup, scenario_of(zoo.drawing_a_variant), check=check)


async def charges_once(outcome):
    assert len(outcome.effects["charge"]) == 1


@pytest.mark.parametrize("check", [charges_once, lambda outcome: len(outcome.effects["charge"]) == 1])
async def test_check_fails_by_raising_or_by_returning_false(check):
    with pytest.raises(AssertionError, match=r'(?s)after a crash.*KILLED.*zoo.py:\d+: await step\("charge"'):
        await crash_test(setup, scenario_of(zoo.wrong_no_key), check=check, only=FIRST_EFFECT)


def billing(amount):
    return lambda runtime, cluster: runtime.publish_message(amount, TopicId("bookings", "ann"), durable=True)


async def test_handler_of_a_durable_event_needs_a_key():
    await crash_test(setup, billing(1.5))
    with pytest.raises(AssertionError, match="effect 'bill' happened twice"):
        await crash_test(setup, billing(-1.5))


@pytest.mark.parametrize("program", soak(zoo.right_event, zoo.right_children))
async def test_work_that_the_scenario_does_not_await_ends_before_the_check(program):
    async def scenario(runtime, cluster):
        await runtime.submit(program.__name__, APP)

    await crash_test(
        setup,
        scenario,
        check=lambda one: one.states["ledger/ann"]["items"] in (["event"], ["call"] * 2),
        ignore=["no_effects"],
    )


async def test_call_passes_only_if_the_scenario_retries_it():
    def call(runtime, cluster):
        return runtime.send_message("debit", LEDGER, message_id="m1")

    async def call_again(runtime, cluster):
        try:
            return await call(runtime, cluster)
        except PeerLost:
            return await call(runtime, cluster)

    await crash_test(setup, call_again, ignore=["no_effects"])
    with pytest.raises(AssertionError, match=r"(?s)PeerLost.*Use submit"):
        await crash_test(setup, call)


async def test_effect_that_only_a_crash_causes_fails_a_scenario_without_effects():
    async def refund_if_lost(runtime, cluster):
        try:
            await runtime.send_message("debit", LEDGER)
        except PeerLost:
            effect("refund")

    with pytest.raises(AssertionError, match="'refund' happened once instead of 0 times"):
        await crash_test(setup, refund_if_lost, ignore=["no_effects", "states"])


@pytest.mark.parametrize(
    ("answer", "is_wording"),
    [
        ({"text": "It is paid.", "output_tokens": 4, "total": 5}, True),
        ({"text": "It is paid.", "output_tokens": 4, "total": 10}, False),
    ],
)
async def test_advice_begins_with_sampling_if_only_the_wording_differs(answer, is_wording):
    async def reword_if_lost(runtime, cluster):
        try:
            await runtime.send_message("debit", LEDGER)
        except PeerLost:
            return answer
        return {"text": "Paid.", "output_tokens": 2, "total": 5}

    with pytest.raises(AssertionError, match="Common causes") as failure:
        await crash_test(setup, reword_if_lost, ignore=["no_effects", "states"])
    assert bool(re.search(r"(?s)sampling.*check=.*Common causes", str(failure.value))) == is_wording


async def test_mock_that_is_not_reset_is_not_blamed_on_the_crash(monkeypatch):
    service = AsyncMock(side_effect=lambda name, *_, key: effect(name) if service.call_count == 1 else None)
    monkeypatch.setattr(zoo, "service", service)
    with pytest.raises(AssertionError, match=r"(?s)varies even without a crash.*Reset your fakes"):
        await crash_test(setup, scenario_of(zoo.right_key))


@single_run
async def test_warning_of_a_job_is_passed_on():
    with pytest.warns(ReplayWarning, match="beside an asyncio timer"):
        await crash_test(setup, scenario_of(zoo.right_heartbeat_beside_a_sleep), only=FIRST_EFFECT)


async def test_scenario_without_a_point_fails():
    with pytest.raises(AssertionError, match="no crash to try"):
        await crash_test(setup, AsyncMock(return_value=None))


async def test_scenario_without_a_write_warns():
    with pytest.warns(CrashTestWarning, match="stored nothing"):
        await crash_test(setup, lambda runtime, cluster: zoo.service("mail"))


@pytest.mark.parametrize("max_runs", [2, *soak(30)])
async def test_sample_of_the_runs_warns(max_runs):
    with pytest.warns(CrashTestWarning, match=rf"only {max_runs} of \d+ runs"):
        await crash_test(setup, scenario_of(zoo.right_key), faults=2, max_runs=max_runs)


async def test_fake_that_is_not_reset_warns(monkeypatch):
    charged = set()

    async def service(name, *details, key):
        if key not in charged:
            charged.add(key)
            effect(name, *details, key=key, apply=lambda: None)

    monkeypatch.setattr(zoo, "service", service)
    with pytest.warns(CrashTestWarning, match=f"{FIRST_EFFECT}', 'stop@after-effect-1.*reset its fakes"):
        await crash_test(setup, scenario_of(zoo.right_key), check=lambda outcome: True)


@pytest.mark.soak
async def test_step_that_ends_during_a_stop_is_not_blamed_on_the_fakes(monkeypatch, capsys):
    """Only the run with the stop alone cancels the step, so it finds points in a retry that later runs don't have."""
    must_hang = False

    async def service(name, *details, key):
        nonlocal must_hang
        effect(name, *details, key=key, apply=lambda: None)
        if must_hang:
            must_hang = False
            await asyncio.Event().wait()

    async def scenario(runtime, cluster):
        nonlocal must_hang
        must_hang = cluster.schedule == ("stop@after-effect-1",)
        return await scenario_of(zoo.right_key)(runtime, cluster)

    monkeypatch.setattr(zoo, "service", service)
    await crash_test(setup, scenario, faults=2)
    assert "more had no crash" in capsys.readouterr().out


async def test_run_with_two_faults_can_be_repeated():
    with pytest.raises(AssertionError, match="happened 3 times"):
        await crash_test(setup, scenario_of(zoo.wrong_no_key), only=f"{FIRST_EFFECT} {FIRST_EFFECT}")


async def test_point_that_does_not_exist_is_an_error():
    with pytest.raises(ValueError, match=f"was not reached.*{FIRST_EFFECT}"):
        await crash_test(setup, scenario_of(zoo.right_key), only="kill@9")


async def test_error_of_the_setup_is_raised_as_it_is():
    with pytest.raises(KeyError, match="API_KEY"):
        await crash_test(AsyncMock(side_effect=KeyError("API_KEY")), scenario_of(zoo.right_key))


async def test_scenario_that_hangs_fails():
    with pytest.raises(AssertionError, match=r"(?s)did not end within timeout_s=0.5.*cluster.advance"):
        await crash_test(setup, lambda runtime, cluster: asyncio.Future(), timeout_s=0.5)


async def test_nothing_remains_after_a_failure(caplog):
    heartbeats, closed = [], []

    async def setup_with_resources(runtime):
        await setup(runtime)
        heartbeats.append(asyncio.create_task(asyncio.Event().wait()))
        yield
        closed.append(runtime)

    def installed():
        return asyncio.all_tasks(), asyncio.get_running_loop().call_soon, list(logging.getLogger("zmqagents").filters)

    before, threads = installed(), set(threading.enumerate())
    with pytest.raises(AssertionError, match=TWICE):
        await crash_test(setup_with_resources, scenario_of(zoo.wrong_no_key), only=FIRST_EFFECT)
    assert installed() == before
    assert set(threading.enumerate()) <= threads
    assert len(closed) == len(heartbeats)
    assert caplog.messages == []


def test_kill_runs_no_except_block_on_uvloop():
    with pytest.raises(AssertionError, match="only='stop@after-effect-1'"):
        pytest.importorskip("uvloop").run(crash_test(setup, scenario_of(zoo.wrong_compensation_outside_steps)))
