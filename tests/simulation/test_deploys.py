"""A rolling deploy costs what benchmarks/README.md says."""

import pytest

from tests.simulation.deploys import run_deploy
from tests.support.effort import soak
from tests.support.limits_page import assert_costs_are_stated

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3_600)]


@pytest.mark.parametrize("hosts", [30, *soak(100)])
def test_deploy_costs_what_the_page_says(hosts):
    assert_deploy_is_stated(hosts, run_deploy(hosts))


def assert_deploy_is_stated(hosts, report):
    measured = {
        "Seconds within which 19 of 20 new keys respond": report.wait_s,
        "Traffic for each restart, kB": report.bytes_per_restart / 1_000,
    }
    assert_costs_are_stated(f"{hosts} hosts", measured)


@pytest.mark.soak
def test_restart_costs_each_of_600_hosts_at_most_twice_as_much_as_each_of_100():
    small, large = run_deploy(100), run_deploy(600)
    assert_deploy_is_stated(600, large)
    assert large.wait_s <= 0.2
    assert large.bytes_per_restart <= 2 * small.bytes_per_restart
