"""A process costs what benchmarks/README.md says."""

import pytest

from tests.simulation.cluster.scenarios.sizing import Sizing
from tests.simulation.scale import run_scale
from tests.support.effort import soak
from tests.support.limits_page import assert_costs_are_stated

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1_800)]


@pytest.mark.parametrize("processes", [10, *soak(100, 300, 1_000)])
def test_membership_costs_what_the_page_says(processes):
    report = run_scale(processes, seed=1)
    measured = {
        "Idle payloads, bytes a second": report.rest_bytes_per_s,
        "Traffic when all start within a second, kB": report.start_bytes_mean / 1_000,
        "File descriptors for connections": report.open_files_mean,
        "The same, at the busiest seed": report.open_files_most,
        "Seconds until all know of a killed process": report.crash_s,
    }
    assert_costs_are_stated(f"{processes:,} processes", measured)


@pytest.mark.parametrize("workers", [10, *soak(30, 100)])
def test_worker_costs_what_the_page_says(simulator, workers):
    outcome = simulator.run_scenario(Sizing, seed=0, workers=workers)
    assert outcome.violations == {}
    measured = {
        "Idle payloads, bytes a second": outcome.seen["idle_bytes_per_s"],
        "Idle requests to the store, each second": outcome.seen["idle_requests_per_s"],
        "Traffic when one more worker joins, kB": outcome.seen["join_bytes"] / 1_000,
        "Traffic of the first calls to new keys, kB": outcome.seen["new_keys_bytes"] / 1_000,
    }
    assert_costs_are_stated(f"{workers} workers", measured)
