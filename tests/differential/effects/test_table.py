"""What a tool, a node or a job sends to other agents arrives as it does in an undisturbed run.

The table has every sender, with equal or different messages, in series or in parallel, by every disturbance. One run
fills a cell for each way to send. A seeded part has every row and column, and the other runs are soaks.
"""

import asyncio
import itertools
import random
from collections import Counter
from functools import cache

import pytest

from tests.differential.effects.disturbances import DISTURBANCES, outcome_of
from tests.differential.effects.senders import SENDERS
from tests.differential.effects.story import WAYS, Run
from tests.twins.clock import Runner, VirtualLoop

pytestmark = [pytest.mark.integration, pytest.mark.slow]

ANSWERED = "call", "submit", "sent_turn", "submitted_turn"
ALWAYS = {  # in these, a replay skips the first act, and the second could take its messages
    Run("pydantic_ai_output", "equal", "serial", "retry"),
    Run("langchain_tools", "different", "serial", "retry"),
    Run("graph_nodes", "equal", "serial", "retry"),
    Run("graph_nodes_in_a_step", "equal", "serial", "crash_before"),
    Run("graph_steps_in_a_step", "different", "serial", "retry"),
    # In these, the first act runs again in another place.
    Run("graph_supervisor", "equal", "serial", "other_answer"),
    Run("graph_loop_in_a_node", "equal", "serial", "other_answer"),
    Run("langchain_tools", "equal", "serial", "overtaken"),
    Run("pydantic_ai_tools", "equal", "serial", "overtaken"),
}


def table():
    runs = itertools.product(SENDERS, ("equal", "different"), ("serial", "parallel"), DISTURBANCES)
    runs = [run for run in map(Run._make, runs) if set(run).isdisjoint(SENDERS[run.sender].lacks)]
    shuffled = random.Random(1).sample(runs, len(runs))
    part, uses = set(ALWAYS), Counter()
    for sender in SENDERS:
        own = [run for run in shuffled if run.sender == sender]
        chosen = min(own, key=lambda run: uses[run.disturbance])
        part.add(chosen)
        uses.update(chosen)
    assert set(uses) == set().union(*runs), "the part lacks a row or a column"
    return [pytest.param(run, id=str(run), marks=() if run in part else pytest.mark.soak) for run in runs]


def play(run):
    # Virtual time stands still while a thread runs, and a sync node waits for the loop.
    with Runner(loop_factory=asyncio.new_event_loop if SENDERS[run.sender].has_threads else VirtualLoop) as runner:
        return runner.run(outcome_of(run))


def texts_read(outcome, way):
    """Each act, with the text of its receipt."""
    return [(int(act), text) for act, by, text, _ in outcome.receipts if by == way]


@cache
def undisturbed(sender, messages, order):
    run = Run(sender, messages, order, "nothing")
    outcome = play(run)
    sent = {act: run.text_of(act) for act in run.acts}
    for way in set(WAYS) - {"poll"}:
        assert sorted(outcome.arrivals[way]) == list(sent.values()), way
    for way in ANSWERED:
        assert texts_read(outcome, way) == list(sent.items()), way
    assert texts_read(outcome, "poll") == [(1, "unfinished"), *((act, "ready") for act in run.later_acts)]
    return outcome


def begins_anew(run):
    """Whether the first act runs again, in work that starts over."""
    return run.disturbance == "overtaken" or SENDERS[run.sender].asks_again


def stated_repeats(run, way):
    """The acts whose message may arrive once more, by the manual."""
    if run.sender == "bare_function" and run.disturbance == "ask":  # functions.md: effects belong in steps
        return [1]
    if run.disturbance == "overtaken" and SENDERS[run.sender].acts_in_step and way.endswith("event"):
        return [1]  # reference/delivery.md, "Messages from a tool"
    if way in ("submit", "signal", "event", "durable_event"):  # reference/delivery.md, "Messages from a tool"
        return []
    if run.sender.startswith("bare"):  # reference/steps.md, "Calls, events and reminders"
        return run.acts
    if begins_anew(run):  # reference/delivery.md, "Messages from a tool"
        return [1]
    if way in ("call", "sent_turn") and SENDERS[run.sender].acts_in_step:  # reference/steps.md, "Calls in steps"
        return []
    return run.cut_off  # reference/delivery.md, "Messages from a tool"


def fault_of(run, way, expected, outcome):
    read = texts_read(outcome, way)
    # steps.md, "Failures": a retry repeats a failure that no step has followed, and an answer all outside steps.
    is_retry = run.disturbance in ("retry", "manual_retry", "other_answer", "move", "ask")
    may_poll_again = begins_anew(run) or (run.sender.startswith("bare") and is_retry)
    if may_poll_again and read == [(act, "ready") for act in run.acts]:
        return None
    lines = {line for _, by, _, line in outcome.receipts if by == way}
    if read != texts_read(expected, way) or len(lines) < len(read):
        return "mixed up"
    sent, arrived = Counter(expected.arrivals[way]), Counter(outcome.arrivals[way])
    if sent - arrived:
        return "lost"
    if arrived - sent - Counter(map(run.text_of, stated_repeats(run, way))):
        return "repeated"
    return None


@pytest.mark.parametrize("run", table())
def test_messages_arrive_as_in_an_undisturbed_run(run):
    expected = undisturbed(run.sender, run.messages, run.order)
    outcome = play(run)

    faults = [f"{way}: {fault}" for way in WAYS if (fault := fault_of(run, way, expected, outcome))]
    assert not faults, f"{faults} in {outcome}"
