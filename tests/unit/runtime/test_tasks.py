"""Every handler has an ordinary task of its own, whatever the application has done to its event loop."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context, ContextVar

import pytest

from zmqagents.runtime.tasks import Tasks

user = ContextVar("user", default="nobody")


@pytest.fixture
async def tasks():
    return Tasks(lambda: None)


async def test_all_tasks_are_cancelled_except_the_exempt_ones(tasks):
    done = asyncio.Event()
    spared, other = tasks.spawn(done.wait()), tasks.spawn(done.wait())
    tasks.exempt(spared)
    await tasks.cancel_all()
    assert (other.cancelled(), spared.done(), len(tasks)) == (True, False, 1)
    done.set()
    await spared


async def test_tasks_share_no_context(tasks):
    async def log_in(name):
        before = user.get()
        user.set(name)
        return before

    user.set("the spawner")
    assert await asyncio.gather(*(tasks.spawn(log_in(name), tasks.context) for name in "ab")) == ["nobody"] * 2


async def test_task_factory_of_the_application_creates_each_task(tasks):
    created = []

    def factory(loop, work, **options):
        created.append(asyncio.Task(work, loop=loop, **options))
        return created[-1]

    asyncio.get_running_loop().set_task_factory(factory)
    spawned = [tasks.spawn(asyncio.sleep(0, number)) for number in range(3)]
    assert created == spawned
    assert await asyncio.gather(*spawned) == [0, 1, 2]


async def test_work_starts_after_spawn_has_returned_when_the_factory_is_eager(tasks):
    def eager(loop, work, **options):
        work.send(None)
        return asyncio.Task(work, loop=loop, **options)

    async def note(name):
        order.append(name)

    order, loop = [], asyncio.get_running_loop()
    loop.set_task_factory(getattr(asyncio, "eager_task_factory", eager))
    spawned = [tasks.spawn(note(name)) for name in "ab"]
    loop.set_task_factory(None)
    order.append("spawner")
    await asyncio.gather(*spawned)
    assert order == ["spawner", "a", "b"]


@pytest.mark.parametrize("spawn", [Tasks.spawn_local_handler, Tasks.spawn_handler])
def test_handler_is_released_when_the_loops_end_cancels_it_before_its_start(spawn):
    """Otherwise a program that forgets ``stop`` would wait for that handler, and report it as still running."""
    left = []

    async def watch(tasks):
        try:
            await tasks.sentinel
        finally:
            left.append(len(tasks))

    async def main():
        tasks = Tasks(lambda: None)
        watcher = asyncio.create_task(watch(tasks))
        await asyncio.sleep(0)
        asyncio.get_running_loop().call_soon(spawn, tasks, asyncio.sleep(0))  # in the loop's last iteration
        return watcher

    with ThreadPoolExecutor() as thread:  # asyncio.run would unset this thread's event loop
        thread.submit(asyncio.run, main()).result()
    assert left == [0]


def test_ctrl_c_in_work_that_starts_at_once_ends_the_loop_though_its_starter_catches_it():
    async def interrupted():
        raise KeyboardInterrupt

    async def main():
        with suppress(KeyboardInterrupt):
            Tasks(lambda: None).start(interrupted(), Context(), lambda _: None)
        await asyncio.sleep(0)

    with pytest.raises(KeyboardInterrupt), ThreadPoolExecutor() as thread:  # as above
        thread.submit(asyncio.run, main()).result()
