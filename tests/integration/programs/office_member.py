"""A host of ``tests.compatibility.office``, or a client that keeps sending it every kind of durable work.

A client's command "progress" waits for further work to be done, "wake" finishes its waiting jobs, and "finish" ends it.
"""

import asyncio
import itertools
import uuid

from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, rpc
from autogen_core.exceptions import UndeliverableException

from tests.compatibility import office
from tests.integration.programs.reporting import SETTINGS, Commands, report
from zmqagents import (
    JsonSerializer,
    PeerLost,
    StateError,
    ZmqAgentRuntime,
    __version__,
    concurrency,
    durable_sleep,
    step,
    wait_for_signal,
)
from zmqagents.agentchat import RemoteAgent

SENDERS = 4
DURATION_S = 0.1


@concurrency(per_agent=1)
class Reviewer(RoutedAgent):
    """Its jobs return the ticket that their first step has drawn, and the version that has finished them."""

    def __init__(self):
        super().__init__("Reviews tasks")
        self.done = []

    @rpc
    async def on_name(self, message: str, ctx: MessageContext) -> str:
        ticket = await step("draw", lambda: f"{uuid.uuid4().hex} {__version__}")
        await durable_sleep("pause", DURATION_S)
        assert await wait_for_signal("go") == message
        await step.options(commit=True)("file", self.done.append, message)
        return f"{ticket} {__version__}"

    async def save_state(self):
        return {"done": self.done}

    async def load_state(self, state):
        self.done = state["done"]


class Client:
    def __init__(self, runtime, name):
        self._runtime = runtime
        self._name = name
        self._is_sending = True
        self._tasks = {f"{name}-{number}": [] for number in range(SENDERS)}
        self._said = []
        self._waiting = []
        self._versions = []
        self._repeated_reminders = []
        self._loads = asyncio.gather(self._converse(), *map(self._send_work, self._tasks))

    async def progress(self):
        def counts():
            return [len(self._said), *map(len, self._tasks.values())]

        before = counts()
        while any(count < earlier + 2 for count, earlier in zip(counts(), before, strict=True)):
            if self._loads.done():
                self._loads.result()
            await asyncio.sleep(0.02)

    async def wake(self):
        waiting, self._waiting = self._waiting, []
        await asyncio.gather(*itertools.starmap(self._finish_review, waiting))

    async def finish(self):
        self._is_sending = False
        await self._loads
        await self.wake()
        return {
            "tasks": self._tasks,
            "turns": len(self._said),
            "versions": self._versions,
            "repeated_reminders": self._repeated_reminders,
        }

    async def _send_work(self, key):
        runtime, names = self._runtime, self._tasks[key]
        while self._is_sending:
            task = office.Task(f"{key}-{len(names)}", duration_s=DURATION_S)
            job = await retried(runtime.submit, task, office.clerk(key), job_id=task.name)
            await retried(runtime.publish_message, task, TopicId("audit", key), message_id=task.name, durable=True)
            await self._remind(office.clerk(f"{key}-reminded"), task)
            review = await retried(runtime.submit, task.name, AgentId("reviewer", key), job_id=task.name)
            response = await retried(runtime.send_message, task, office.clerk(f"{key}-called"), message_id=task.name)
            assert response == await job.result() == office.receipt(task.name)
            ticket = await ticket_of(review)
            if len(names) % 2:
                self._waiting.append((review, ticket))
            else:
                await self._finish_review(review, ticket)
            names.append(task.name)

    async def _remind(self, agent, task):
        tries = []

        async def remind():
            tries.append(task.name)
            await self._runtime.remind(agent, task, in_s=DURATION_S, name=task.name)

        await retried(remind)
        self._repeated_reminders += tries[1:]

    async def _finish_review(self, review, ticket):
        await retried(review.signal, "go", review.id, signal_id="go")
        result = await review.result()
        assert result.startswith(ticket), f"{review.id} has repeated its stored step"
        self._versions.append(result.split()[1:])

    async def _converse(self):
        """Submit turns, each of which must see all earlier ones."""
        assistant = RemoteAgent(self._runtime, "assistant", conversation=self._name)
        while self._is_sending:
            text = str(len(self._said))
            turn = await retried(assistant.submit, text, turn_id=text)
            assert (await turn.result()).chat_message.content == " ".join([*self._said, text])
            self._said.append(text)
            await asyncio.sleep(3 * DURATION_S)


async def retried(request, *arguments, **options):
    """Repeat a request whose host was killed; its id makes that safe."""
    while True:
        try:
            return await request(*arguments, **options)
        except PeerLost, StateError, UndeliverableException:  # the last: `remind` never reached that host
            await asyncio.sleep(0.05)


async def ticket_of(review):
    """The result of its first step, once that is stored."""
    while not (steps := await retried(review.steps)):  # noqa: ASYNC110 - another process
        await asyncio.sleep(DURATION_S)
    return steps[0].result


async def main():
    commands, name = Commands(), SETTINGS.pop("client", None)
    runtime = ZmqAgentRuntime(**SETTINGS)
    if name is None:
        await office.host_clerks(runtime)
        await Reviewer.register(runtime, "reviewer", Reviewer)
        await office.host_assistant(runtime)
    else:
        runtime.add_message_serializer(JsonSerializer(office.Receipt))
    await runtime.start()
    await runtime.wait_for_agents("assistant")
    report("started")
    if name is None:
        await runtime.wait_until_stopped()
        return
    client = Client(runtime, name)
    while command := await commands.next():
        report(command["do"], value=await getattr(client, command["do"])())


asyncio.run(main())
