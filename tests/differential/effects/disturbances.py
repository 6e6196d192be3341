"""The table's columns: what can happen to a run. Each checks that it has happened.

A run has a cluster of its own in this process, on a network and a store in memory.
"""

import asyncio
from typing import NamedTuple

import pytest
from autogen_core import AgentId

from tests.differential.effects.senders import SENDERS
from tests.differential.effects.story import RECEIPT, Desk, Story, arrivals, start_recipients
from tests.differential.probe import until_idle
from tests.support.clusters import eventually, joined_peers, within
from tests.support.internals import lifecycle_of
from tests.support.timeouts import NEVER_S
from tests.twins.records import MemoryRecordStore, RecordData
from tests.unit.runtime.durable.steps.scripts import reach
from tests.unit.runtime.wired import wired_cluster
from zmqagents import Retry, concurrency
from zmqagents.conversations import Conversation, host

HEARTBEATS = {"heartbeat_s": 1.0, "zmtp_heartbeat_s": 1.0}  # quicker ones would cost more than the run


class Outcome(NamedTuple):
    receipts: list[tuple[str, str, str, str]]
    arrivals: dict[str, list[str]]


class Stage:
    """The recipients' runtime, which is also the user's, and the sender's workers."""

    story_class = Story

    def __init__(self, run, cluster, **settings):
        """``settings`` are for the workers."""
        self.run = run
        self.cluster = cluster
        self.sender = SENDERS[run.sender]
        self._data = RecordData()
        self._settings = {**HEARTBEATS, **settings}
        self.office = cluster.make(state=MemoryRecordStore(self._data), **HEARTBEATS)
        self.chat = Conversation(self.office, "shop", "ann")
        self.job = None
        self.stories = []

    @property
    def first(self):
        return self.stories[0]

    async def add_worker(self):
        drain_timeout_s = NEVER_S if self.run.disturbance == "hand_over" else 0.1
        limits = {"per_process": 1, "movable": True} if self.run.disturbance == "move" else {}
        store = MemoryRecordStore(self._data)
        runtime = self.cluster.make(state=store, drain_timeout_s=drain_timeout_s, **self._settings)
        story = self.story_class(self.run, runtime, is_first=not self.stories)
        self.stories.append(story)
        agent = self.sender.build(story)
        if self.sender.is_job:

            @concurrency(per_agent=1, **limits)
            class Shop(Desk):
                pass

            await Shop.register(runtime, "shop", lambda: Shop(agent))
        else:
            keep_failed = story.run.disturbance != "overtaken"  # a kept turn can't be retried
            await host(runtime, agent, name="shop", keep_failed=keep_failed, **self.sender.options, **limits)
        await runtime.start()

    async def replace_worker(self):
        await self.first.runtime.close()
        await self.add_worker()

    async def submit(self, key):
        retry = Retry(attempts=2 if self.run.disturbance in ("retry", "other_answer") else 1, backoff_s=0.01)
        if self.sender.is_job:
            return await self.office.submit("Go", AgentId("shop", key), job_id="1", retry=retry)
        turn = await Conversation(self.office, "shop", key).submit("Go", turn_id="1", retry=retry)
        return await turn.job()

    async def answer(self):
        if self.sender.is_job:
            return await self.job.result()
        return (await self.chat.turn(self.job.id).result()).text

    async def until_failed(self):
        with pytest.raises(Exception, match="the provider is down"):
            await self.job.result()

    async def until_last_acts_are_held(self):
        await eventually(lambda: len(self.first.held) == len(self.run.later_acts[-2:]))
        await until_idle()  # so that the finished act is stored


async def nothing(stage):
    await stage.job.result()


async def retry(stage):
    await stage.job.result()
    assert stage.first.has_failed


async def manual_retry(stage):
    await stage.until_failed()
    await stage.replace_worker()
    await stage.job.retry()


async def other_answer(stage):
    """Code that asks its model again in the retry gets another answer."""
    await retry(stage)
    assert stage.first.has_answered_differently == stage.sender.asks_again


async def overtaken(stage):
    """A turn is stopped in its first act, and retried after a later turn. Every model then takes another way."""
    first = stage.first
    await eventually(lambda: first.held)
    await stage.job.cancel()
    await stage.replace_worker()
    story = stage.stories[-1]
    story.is_in_later_turn = True
    await (await stage.chat.submit("Hello?")).result()
    story.is_in_later_turn = False
    assert await stage.job.retry()


async def crash(stage):
    await stage.until_last_acts_are_held()
    stage.first.runtime.config.state.data = RecordData()  # nothing more of this worker is stored
    stage.cluster.kill(stage.first.runtime)
    await stage.add_worker()


async def stop(stage):
    """The worker stops gracefully, but its acts outlast ``drain_timeout_s``."""
    await stage.until_last_acts_are_held()
    await stage.replace_worker()


async def hand_over(stage):
    """The worker begins to stop during the first act, and leaves the others to its successor."""
    first = stage.first
    await eventually(lambda: first.held)
    await stage.add_worker()
    await eventually(lambda: joined_peers(first.runtime) == 2)
    view = lifecycle_of(first.runtime).running.durable.view

    async def finish_act():
        await eventually(lambda: not view.is_active)
        first.held[0].set_result(None)

    await asyncio.gather(first.runtime.stop(), finish_act())


async def move(stage):
    """The retry of an active agent waits for a slot, until ``movable`` lets a new worker take it."""
    await stage.until_failed()
    await stage.office.agent_save_state(stage.job.agent)
    await stage.submit("neighbour")
    await eventually(lambda: stage.first.held)
    await stage.job.retry()
    await until_idle()
    await stage.add_worker()


async def approve(stage):
    if stage.sender.is_job:
        await reach(stage.job, "waiting")
        await stage.replace_worker()
        await stage.job.signal("go")
        return
    requests = (await stage.chat.turn("1").result()).requests
    assert requests
    await stage.replace_worker()
    turn = await stage.chat.answer({request.id: True for request in requests})
    stage.job = await turn.job()


DISTURBANCES = {
    "retry": retry,
    "manual_retry": manual_retry,
    "other_answer": other_answer,
    "overtaken": overtaken,
    "crash_before": crash,  # the last act has sent nothing
    "crash_after": crash,
    "stop": stop,
    "hand_over": hand_over,
    "move": move,
    "ask": approve,
    "approval": approve,  # the framework's own, or a job's signal
}


async def outcome_of(run):
    async with wired_cluster() as cluster:
        stage = Stage(run, cluster)
        try:
            return await within(_play(stage))
        finally:
            for story in stage.stories:
                for future in story.held:  # a thread may be waiting for it
                    future.cancel()


async def _play(stage):
    await start_recipients(stage.office)
    await stage.add_worker()
    stage.job = await stage.submit("ann")
    await DISTURBANCES.get(stage.run.disturbance, nothing)(stage)
    answer = await stage.answer()
    last = stage.stories[-1]
    assert last.has_sent[stage.run.acts[-1]].is_set(), "the run has not reached the last worker"
    await last.runtime.close()  # which delivers its events
    await until_idle()
    return Outcome(sorted(RECEIPT.findall(answer)), await arrivals(stage.office))
