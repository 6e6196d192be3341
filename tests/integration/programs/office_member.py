"""A host or a client of ``tests.compatibility.office``. It runs on release 0.2.0, too."""

import asyncio
import itertools
from contextlib import suppress

from autogen_core import TopicId
from autogen_core.exceptions import UndeliverableException

import zmqagents
from tests.compatibility import office
from tests.integration.programs.reporting import SETTINGS, Commands, report
from zmqagents import JsonSerializer, PeerLost, StateError, ZmqAgentRuntime
from zmqagents.agentchat import RemoteAgent

KEYS = 8
DURATION_S = 0.3


async def retried(request, *arguments, **options):
    """Repeat a request whose host was killed; its id makes that safe."""
    while True:
        try:
            return await request(*arguments, **options)
        except (PeerLost, StateError, UndeliverableException):  # the last: `remind` never reached that host
            await asyncio.sleep(0.05)


async def send_work(runtime, name, stop):
    """Send jobs, durable events and reminders, slightly slower than they are handled. Returns the tasks by key."""
    tasks, jobs = {}, []
    for number in itertools.takewhile(lambda _: not stop.done(), itertools.count()):
        task, key = office.Task(f"{name}-{number}", duration_s=DURATION_S), f"{name}-{number % KEYS}"
        jobs.append(await retried(runtime.submit, task, office.clerk(key), job_id=task.name))
        await retried(runtime.publish_message, task, TopicId("audit", key), message_id=task.name, durable=True)
        await retried(runtime.remind, office.clerk(f"{key}-reminded"), task, in_s=DURATION_S, name=task.name)
        tasks.setdefault(key, []).append(task.name)
        await asyncio.sleep(1.2 * DURATION_S / KEYS)
    for job in jobs:
        assert await job.result() == office.receipt(job.id)
    return tasks


async def result_of(turn):
    """A caller of 0.2.0 doesn't find a running job that has steps, if a host of its release has become the home."""
    while zmqagents.__version__.startswith("0.2."):
        with suppress(zmqagents.JobNotFoundError):
            return await turn.result()
        await asyncio.sleep(0.05)
    return await turn.result()


async def converse(runtime, name, stop):
    """Submit turns, each of which must see all earlier ones. Returns their count."""
    assistant, said = RemoteAgent(runtime, "assistant", conversation=name), []
    while not stop.done():
        said.append(str(len(said)))
        turn = await retried(assistant.submit, said[-1], turn_id=said[-1])
        assert (await result_of(turn)).chat_message.content == " ".join(said)
        await asyncio.sleep(DURATION_S)
    return len(said)


async def main():
    commands, name = Commands(), SETTINGS.pop("client", None)
    runtime = ZmqAgentRuntime(**SETTINGS)
    if name is None:
        await office.host_clerks(runtime)
        await office.host_assistant(runtime)
    else:
        runtime.add_message_serializer(JsonSerializer(office.Receipt))
    await runtime.start()
    await runtime.wait_for_agents("assistant")
    report("started")
    if name is not None:
        stop = asyncio.ensure_future(commands.next())
        tasks, turns = await asyncio.gather(send_work(runtime, name, stop), converse(runtime, name, stop))
        report("finish", value={"tasks": tasks, "turns": turns})
    await runtime.wait_until_stopped()


asyncio.run(main())
