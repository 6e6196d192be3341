"""Runs a pattern's unhosted code under ``recorded`` in a job, and compares that with the plain run."""

from dataclasses import replace

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.differential.harness import Run, abandonment, assert_same, run_unhosted, warnings_logged
from tests.differential.probe import Probe
from tests.support.clusters import new_cluster, within
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents.conversations import recorded


async def compare_recorded(pattern, *, everywhere=False):
    """Undisturbed, and with an attempt that is lost after the last call, or ``everywhere``: after each."""
    if not pattern.is_supported:
        pytest.skip("needs a later version of the framework")
    expected = await run_unhosted(pattern)
    expected.said = None  # a job has no history
    pattern = replace(pattern, usage_per_call=None)  # nor does it add up usage
    counts = range(1, len(expected.calls) + 1)
    async with new_cluster() as cluster:
        runtime = await cluster.host(state=MemoryRecordStore(RecordData()), drain_timeout_s=0.1)
        for lose_after in (None, *(counts if everywhere else counts[-1:])):
            with warnings_logged() as log:
                run, warnings = await _run_in_job(runtime, pattern, lose_after)
            assert_same(pattern, expected, run, None if lose_after is None else log)
            assert pattern.warning or not warnings, f"{run.label}: {warnings}"


async def _run_in_job(runtime, pattern, lose_after):
    probe, runs = Probe(lose_after), []

    class Caller(RoutedAgent):
        @rpc
        async def on_start(self, message: str, ctx: MessageContext) -> None:
            probe.begin_attempt(abandonment())
            runs.append(run := Run(f"recorded, lost after call {lose_after}", calls=probe.calls))
            take = pattern.unhosted(pattern.build(probe))
            for turn in pattern.turns:
                await run.add(recorded("turn", take, turn))
            await probe.pause_if_due()

    agent = AgentId(f"caller_{lose_after}", "a")
    await Caller.register(runtime, agent.type, lambda: Caller("Runs a pattern"))
    job = await runtime.submit("", agent)
    await within(job.result())
    assert probe.was_lost == (lose_after is not None), "the failure was not injected"
    return runs[-1], (await job.status()).warnings
