"""A runtime in a child made by fork: a clear error whatever is done with it, and no harm to the parent."""

from __future__ import annotations

import pytest

from tests.support.clusters import new_name
from tests.support.processes import Launch

pytestmark = [pytest.mark.integration, pytest.mark.real_start]


async def test_forked_child_cannot_use_the_parents_runtime_but_can_create_its_own(launch: Launch) -> None:
    forker = await launch("forker", cluster=new_name())
    outcomes = (await forker.report("child"))["outcomes"]
    assert outcomes == dict.fromkeys(outcomes, "ForkedProcessError")
    assert (await forker.report("child's own runtime"))["answer"] == "from the child"
    assert (await forker.report("child's label"))["new"]
    assert (await forker.report("child ended"))["code"] == 0
    assert (await forker.report("parent"))["answer"] == "from the parent"
    assert await forker.exit_code() == 0


async def test_forked_child_that_exits_the_parents_runtime_ends_silently(launch: Launch) -> None:
    unwinder = await launch("unwinder", cluster=new_name())
    assert (await unwinder.report("child ended"))["code"] == 0
    assert await unwinder.exit_code() == 0
    assert "leaves the cluster" not in unwinder.stderr
    assert "Traceback" not in unwinder.stderr
