"""Failures and order in journals, cron reminders, approvals and users."""

import pytest

from tests.compatibility.claims import until_waiting
from tests.compatibility.expenses import ANN, CAROL, STORIES, OpenApproval, accountant, host_accountants, story
from zmqagents import JobNotFoundError

RELEASES = ("0.4.0",)
ON_SERVERS = True


async def start(scene):
    """Returns the runtime and the log."""
    runtime, log = scene.runtime(), scene.folder / "log"
    await host_accountants(runtime, log)
    await runtime.start()
    return runtime, log


async def begin(scene):
    runtime, log = await start(scene)
    for name in STORIES:
        await story(runtime, log, name).begin()
    for name, user in {"for-operator": ANN, "for-deletion": CAROL}.items():
        request = OpenApproval(runtime, log, name)
        await request.submit(user)
        await until_waiting(request.job, "approval")


async def approvals_of(scene, name):
    return (await scene.document("approvals", "list", f"accountant/{name}"))["approvals"]


async def forget_a_user(scene, job):
    assert [request["user"] for request in await approvals_of(scene, job.id)] == ["carol"]
    await scene.document("state", "forget", "--user", "carol")
    assert await approvals_of(scene, job.id) == []
    with pytest.raises(JobNotFoundError):
        await job.status()


async def answer_as_operator(scene, job):
    [request] = await approvals_of(scene, job.id)
    shown = {name: request[name] for name in ("user", "approvers", "text", "arguments")}
    assert shown == {"user": "ann", "approvers": "managers", "text": "Pay the hotel?", "arguments": {"eur": 90}}
    await scene.document("approvals", "answer", request["id"], "false", "--user", "olga")
    await job.signal("go")
    assert await job.result() == repr((False, "ann", ["managers", "sales"]))


async def finish(scene):
    runtime, log = await start(scene)
    for name in STORIES:
        await story(runtime, log, name).finish()
    await forget_a_user(scene, runtime.job(accountant("for-deletion"), "for-deletion"))
    await answer_as_operator(scene, runtime.job(accountant("for-operator"), "for-operator"))
