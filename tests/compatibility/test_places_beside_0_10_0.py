"""A graph's turn goes through an upgrade or a rollback. Release 0.10.0 doesn't store which node has sent what."""

import itertools

import pytest

from tests.compatibility.graph_turns import make_attempt
from tests.support.clusters import new_name, within

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest.fixture
async def outcome_on(launch, package_of, tmp_path):
    """Makes one attempt at a new turn on each of these releases."""
    old = await launch("graph_attempts", source=package_of("0.10.0"))

    async def outcome_on(graph, *releases):
        name = new_name()
        settings = {"cluster": name, "state": f"sqlite:///{tmp_path}/{name}.db?synchronous=normal"}
        for attempt, release in enumerate(releases, 1):
            arguments = {"graph": graph, "attempt": attempt, "settings": settings}
            outcome = await within(old.ask("attempt", **arguments) if release == "old" else make_attempt(**arguments))
        return outcome

    return outcome_on


async def test_unfinished_node_sends_each_message_once_in_any_order_of_releases(outcome_on):
    for releases in itertools.product(("old", "new"), repeat=3):
        assert await outcome_on("unfinished_node", *releases) == ["succeeded", ["tea", "milk", "cake"], 3], releases


async def test_node_after_a_finished_one_loses_no_more_than_on_0_10_0(outcome_on):
    assert await outcome_on("finished_node", "old", "old") == ["succeeded", ["tea"], 1]
    assert await outcome_on("finished_node", "new", "old") == ["succeeded", ["tea"], 1]
    assert await outcome_on("finished_node", "old", "new") == ["succeeded", ["tea", "milk"], 1]
    assert await outcome_on("finished_node", "new", "new") == ["succeeded", ["tea", "milk"], 2]
