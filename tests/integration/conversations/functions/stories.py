"""Runs a handler's code plainly, and in jobs that replay it. All must have the same result and make the same calls."""

from collections import Counter
from dataclasses import dataclass, field

import pytest

from tests.integration.conversations.functions.clerks import failing_once, outcome_of, submitted
from tests.integration.conversations.functions.replays import signal_when_suspended
from tests.support.clusters import within
from zmqagents import wait_for_signal


@dataclass
class Cart:
    items: list = field(default_factory=list)


class Calls:
    """Counts the finished calls of models and tools."""

    def __init__(self):
        self.reset()

    def reset(self, outage_at=None):
        self.finished, self.model_calls, self._outage_at = Counter(), 0, outage_at

    def admit(self, name):
        """Count a model call, or return False for the one that must fail."""
        self.model_calls += 1
        self.finished[name] += self.model_calls != self._outage_at
        return self.model_calls != self._outage_at


class Stories(list):
    """Async functions that take a desk, which creates agents and has their ``calls``."""

    def add(self, story=None, *, is_sampled=False):
        if story is None:
            return lambda story: self.add(story, is_sampled=is_sampled)
        self.append(pytest.param(story, id=story.__name__, marks=() if is_sampled else pytest.mark.soak))
        return story


async def compare_replays(runtime, desk, story):
    """With a wait at the end, and with a retry after the last model call has failed."""
    expected = str(await within(story(desk))), []
    calls, last = desk.calls.finished, desk.calls.model_calls
    results = []

    async def with_wait():
        results.append(str(await story(desk)))
        await wait_for_signal("go")
        return results[-1]

    desk.calls.reset()
    await signal_when_suspended(job := await submitted(runtime, with_wait))
    assert await outcome_of(job) == expected
    assert (results, desk.calls.finished) == ([expected[0]] * 2, calls)

    desk.calls.reset(outage_at=last)
    assert await outcome_of(await submitted(runtime, lambda: story(desk))) == expected
    assert desk.calls.finished == calls


async def replayed(runtime, handle):
    """The result and the warnings of a job whose handler fails once, at its end."""
    fail = failing_once()

    async def handle_and_fail():
        result = await handle()
        fail()
        return result

    return await outcome_of(await submitted(runtime, handle_and_fail))
