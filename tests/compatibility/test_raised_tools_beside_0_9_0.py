"""Workers of release 0.9.0 don't know that a tool has raised. They skip what ours have noted, and preserve it."""

import pytest

from tests.compatibility.test_keeping_beside_0_7_0 import Deployment, each_framework
from tests.integration.conversations.conformance.script import Log
from tests.integration.http.clerks import IN_DOUBT
from tests.integration.http.test_raised_tools import FRAMEWORKS, approved, message, payments_in

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.parametrize("framework", each_framework(*FRAMEWORKS)),
]


@pytest.fixture
def deployment(cluster, launch, package_of, tmp_path, monkeypatch):
    monkeypatch.setattr(Log, "folder", tmp_path)
    return Deployment(cluster, launch, package_of("0.9.0"), tmp_path)


async def outcome(door, log):
    """Asks for the same tools again. Returns the number of payments, and whether the model was told."""
    log.add("bank responds")
    await door.send("<m2 mail>")
    assert "Answer-m2" in await door.reload()
    return payments_in(log), IN_DOUBT in log.lines()[-1]


async def test_upgrade_treats_earlier_failures_as_0_9_0_does_and_notes_a_retry(deployment, framework):
    await deployment.run_worker(framework, is_old=True)
    async with (
        deployment.door("a2a", "ann") as ann,
        deployment.door("a2a", "bob") as bob,
        deployment.door("json", "eve") as eve,
    ):
        await message(*ann)
        await approved(*bob)
        await approved(*eve)
        await deployment.run_worker(framework, is_old=False)
        await bob[0].decide(False)
        await eve[0].decide(True)  # it pays and raises again
        await eve[0].decide(False)
        assert [await outcome(*user) for user in (ann, bob, eve)] == [(2, False), (2, False), (2, True)]


async def test_rollback_continues_every_conversation_and_remembers_what_was_kept(deployment, framework):
    await deployment.run_worker(framework, is_old=False)
    async with (
        deployment.door("a2a", "ann") as ann,
        deployment.door("a2a", "bob") as bob,
        deployment.door("a2a", "eve") as eve,
        deployment.door("json", "kim") as kim,
    ):
        await message(*ann)
        await message(*bob)
        await bob[0].send("<m3>")  # this keeps the first
        await approved(*eve)
        await approved(*kim)
        await deployment.run_worker(framework, is_old=True)
        await eve[0].decide(False)
        assert [await outcome(*user) for user in (ann, bob, eve)] == [(2, False), (1, True), (2, False)]
        await kim[0].decide(True)  # the old worker stores the state again
        await deployment.run_worker(framework, is_old=False)
        await kim[0].decide(False)
        assert await outcome(*kim) == (2, True)
