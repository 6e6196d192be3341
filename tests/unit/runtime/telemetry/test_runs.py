"""Individual handler runs are recorded while a viewer polls."""

from __future__ import annotations

import pytest
from autogen_core import AgentId, CancellationToken, MessageContext

from zmqagents.runtime.telemetry import counters as module
from zmqagents.runtime.telemetry.counters import MAX_IN_SLOT, WATCHED_S, RunRecorder


class Clock:
    """A clock that a test sets."""

    def __init__(self) -> None:
        self.now_s = 1_000.0

    def __call__(self) -> float:
        return self.now_s


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(module, "monotonic", clock)
    return clock


@pytest.fixture
def runs(clock: Clock) -> RunRecorder:
    del clock
    return RunRecorder()


def begin(runs: RunRecorder) -> object:
    handler = object()
    context = MessageContext(AgentId("planner", "p"), None, True, CancellationToken(), "m1")
    runs.start(handler, "writer/w", "hi", context)
    return handler


def end(runs: RunRecorder, handler: object, error: BaseException | None = None) -> None:
    runs.end(handler, error, 0xAB)


def test_ended_run_records_agent_sender_duration_and_chain(runs: RunRecorder, clock: Clock) -> None:
    runs.since(0)
    run = begin(runs)
    clock.now_s += 0.25
    end(runs, run)
    [told] = runs.since(0).ended
    assert (told.agent, told.sender, told.message, told.kind) == ("writer/w", "planner/p", "str", "call")
    assert (told.taken_s, told.chain, told.error) == (0.25, "00000000000000ab", "")


def test_failed_run_records_the_exception(runs: RunRecorder) -> None:
    runs.since(0)
    end(runs, begin(runs), ValueError("no such page"))
    assert runs.since(0).ended[0].error == "ValueError: no such page"


def test_each_viewer_gets_what_it_has_not_seen(runs: RunRecorder) -> None:
    first = runs.since(0).last
    end(runs, begin(runs))
    seen = runs.since(first)
    end(runs, begin(runs))
    assert [run.number for run in runs.since(seen.last).ended] == [2]
    assert [run.number for run in runs.since(first).ended] == [1, 2]


def test_running_handler_is_reported_with_its_elapsed_time(runs: RunRecorder, clock: Clock) -> None:
    runs.since(0)
    begin(runs)
    clock.now_s += 3.0
    assert [run.taken_s for run in runs.since(0).running] == [3.0]


def test_short_runs_are_sampled_and_slow_ones_are_all_recorded(runs: RunRecorder, clock: Clock) -> None:
    runs.since(0)
    slow = begin(runs)
    clock.now_s += 1.0
    for _ in range(MAX_IN_SLOT + 5):
        end(runs, begin(runs))
    end(runs, slow)
    told = runs.since(0)
    assert (len(told.ended), told.left_out) == (MAX_IN_SLOT + 1, 5)
    assert told.ended[-1].taken_s == 1.0


def test_recording_ends_when_polling_stops(runs: RunRecorder, clock: Clock) -> None:
    runs.since(0)
    run = begin(runs)
    clock.now_s += WATCHED_S + 1.0
    end(runs, run)
    assert not runs.watched


def test_long_handlers_are_all_reported_though_they_began_before_the_first_poll(runs, clock):
    handlers = [begin(runs) for _ in range(161)]
    clock.now_s += 20
    assert [run.taken_s for run in runs.since(0).running] == [20] * 161
    for handler in handlers:
        end(runs, handler)
    assert len(runs.since(0).ended) == 161
