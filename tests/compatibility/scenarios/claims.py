"""Jobs that wait for signals, children and the ends of sleeps. No step is repeated."""

import asyncio

from tests.compatibility import claims
from tests.compatibility.claims import job_of, logged, submit, until_waiting
from tests.compatibility.stored.scene import releases_from

RELEASES = releases_from("0.3.0")


async def start(scene):
    """Returns the runtime and the log."""
    runtime, log = scene.runtime(), scene.folder / "log"
    await claims.host_adjusters(runtime, log)
    await runtime.start()
    return runtime, log


async def begin(scene):
    runtime, log = await start(scene)
    await submit(runtime, "guardian")
    await until_waiting(await submit(runtime, "long_sleep"), "pause")
    await claims.leave_waiting(runtime)
    while not logged(log, "guardian/child"):  # noqa: ASYNC110
        await asyncio.sleep(0.02)
    await until_waiting(job_of(runtime, "guardian/child"), "go")
    await claims.leave_sleeping(runtime)  # last, so that the sleep ends after the crash


async def finish(scene):
    runtime, log = await start(scene)
    await claims.finish_waiting(runtime, log)

    assert await job_of(runtime, "short_sleep").result() == "'after'"
    assert logged(log, "short_sleep") == ["after", "before"]

    sleeper = job_of(runtime, "long_sleep")
    [wait] = (await until_waiting(sleeper, "pause")).waiting_for
    assert (wait.deadline - scene.now()).days == 6
    assert (await sleeper.steps())[0].name == "before"
    assert logged(log, "long_sleep") == ["before"]

    await job_of(runtime, "guardian/child").signal("go", "yes")
    assert await job_of(runtime, "guardian").result() == repr(("open", repr(("ask", "yes"))))
    assert [logged(log, job) for job in ("guardian", "guardian/child")] == [["open"], ["ask"]]
