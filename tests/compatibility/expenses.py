"""What release 0.4.0 has added to stored data, written against its public API alone.

A story is begun by one release and finished by another. Each try of a step appends a line to a shared log file.
"""

import asyncio
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.compatibility.claims import logged, until_waiting
from zmqagents import NotApproverError, User, current_user, step, wait_for_job, wait_for_signal
from zmqagents.conversations import Conversation, ask, host

ANN, BOB, CAROL = User("ann", {"managers", "sales"}), User("bob", {"managers"}), User("carol", {"interns"})


class DeclinedError(Exception):
    def __init__(self, reason, code=0):
        super().__init__(reason)
        self.code = code


class Accountant(RoutedAgent):
    """A message names a workflow. Each job has an agent of its own, whose key is the job's id."""

    def __init__(self, log):
        super().__init__("Pays expenses")
        self._log = log
        log.touch()

    @rpc
    async def on_workflow(self, message: str, ctx: MessageContext) -> str:
        return repr(await getattr(self, message)())

    def _record(self, name):
        """Returns whether this is the first try."""
        is_first = name not in logged(self._log, self.id.key)
        with self._log.open("a") as file:
            file.write(f"{self.id.key} {name}\n")
        return is_first

    async def _step(self, name):
        await step(name, self._record, name)
        return name

    def _decline_once(self, name):
        if self._record(name):
            raise DeclinedError("no funds", 51) from ConnectionError("the bank")
        return name

    async def _hang_once(self, name):
        if self._record(name):
            await asyncio.Event().wait()

    async def failure(self):
        try:
            return await step("card", self._decline_once, "card")
        except DeclinedError as error:
            await self._step("invoice")
            await wait_for_signal("go")
            return error.args, error.code, repr(error.__cause__)

    async def order(self):
        """The steps end in an order that is neither that of the code nor that of their names."""
        ended, may_end = [], {name: asyncio.Event() for name in "abc"}
        successors = {"b": "c", "c": "a"}

        async def work(name):
            await may_end[name].wait()
            self._record(name)

        async def run(name):
            await step(name, work, name)
            ended.append(name)
            if name in successors:
                may_end[successors[name]].set()

        may_end["b"].set()
        await asyncio.gather(*map(run, "abc"))
        await wait_for_signal("go")
        return tuple(ended)

    async def resumed(self):
        return await self._step("book"), await wait_for_signal("go"), await step("card", self._decline_once, "card")

    async def cancelled(self):
        await self._step("reserve")
        try:
            await wait_for_signal("go")
        except asyncio.CancelledError:
            await self._step("release")
            await step("refund", self._hang_once, "refund")
            await self._step("apologize")
            raise

    async def parent(self):
        child = await self.runtime.submit("child", accountant("child"), job_id="child")
        return await wait_for_job(child), await self._step("close")

    async def child(self):
        return await wait_for_signal("go"), current_user().id

    async def approval(self):
        decision = await wait_for_signal("approval", approvers="managers", text="Pay the hotel?", arguments={"eur": 90})
        await wait_for_signal("go")
        return decision, current_user().id, sorted(current_user().groups)

    async def tick(self):
        self._record("tick")


async def pay() -> str:
    """Asks the managers."""
    is_approved = await ask("Pay the flight?", kind="approval", approvers="managers")
    return f"paid to {current_user()}" if is_approved else "refused"


async def host_accountants(runtime, log):
    from pydantic_ai import Agent

    await Accountant.register(runtime, "accountant", lambda: Accountant(Path(log)))
    await host(runtime, Agent("test", tools=[pay]), name="travel")


def accountant(key):
    return AgentId("accountant", key)


class Story:
    """By default, ANN's job is left waiting for the signal "go", and then ends with this result and these tries."""

    workflow = ""
    result = None
    tries = ()

    def __init__(self, runtime, log, name):
        self.runtime, self.log, self.name = runtime, log, name
        self.job = runtime.job(accountant(name), name)

    async def submit(self, user=ANN):
        await self.runtime.submit(self.workflow, accountant(self.name), job_id=self.name, user=user)

    async def until_tried(self, name, count=1):
        while logged(self.log, self.name).count(name) < count:  # noqa: ASYNC110
            await asyncio.sleep(0.02)

    async def begin(self):
        await self.submit()
        await until_waiting(self.job, "go")

    async def proceed(self):
        await self.job.signal("go", "yes")

    async def finish(self):
        await self.proceed()
        outcome = await self.job.result(), logged(self.log, self.name)
        assert outcome == (repr(self.result), sorted(self.tries)), outcome


class StoredFailure(Story):
    """The replay raises the step's exception, although another try would succeed."""

    workflow, tries = "failure", ("card", "invoice")
    result = ("no funds",), 51, "ConnectionError('the bank')"


class StoredOrder(Story):
    workflow, result, tries = "order", ("b", "c", "a"), ("a", "b", "c")


class ResumedJob(Story):
    workflow, result, tries = "resumed", ("book", "yes", "card"), ("book", "card", "card")

    async def begin(self):
        await super().begin()
        await self.job.signal("go", "yes")
        with pytest.raises(Exception, match="no funds"):
            await self.job.result()

    async def proceed(self):
        assert await self.job.resume()


class InterruptedCleanUp(Story):
    """Needs a crash between its halves."""

    workflow = "cancelled"

    async def begin(self):
        await super().begin()
        assert await self.job.cancel()
        await self.until_tried("refund")

    async def finish(self):
        await self.until_tried("apologize")
        assert logged(self.log, self.name) == ["apologize", "refund", "refund", "release", "reserve"]
        assert (await self.job.status()).state == "cancelled"


class SuspendedParent(Story):
    """The child has inherited the user."""

    workflow, result, tries = "parent", ("('yes', 'ann')", "close"), ("close",)

    async def begin(self):
        await self.submit()
        while (await self.job.status()).state != "waiting":  # noqa: ASYNC110
            await asyncio.sleep(0.02)

    async def proceed(self):
        await self.runtime.job(accountant("child"), "child").signal("go", "yes")


class OpenApproval(Story):
    workflow, result = "approval", (True, "ann", ["managers", "sales"])

    async def begin(self):
        await self.submit()
        await until_waiting(self.job, "approval")

    async def decide(self):
        for user in (ANN, CAROL):  # the requester, and a member of another group
            with pytest.raises(NotApproverError):
                await self.job.signal("approval", False, user=user)
        await self.job.signal("approval", True, user=BOB)

    async def proceed(self):
        await self.decide()
        await super().proceed()


class DecidedApproval(OpenApproval):
    async def begin(self):
        await super().begin()
        await self.decide()
        await until_waiting(self.job, "go")

    async def proceed(self):
        await self.job.signal("go")


class ApprovalOfATool(Story):
    async def begin(self):
        turn = await Conversation(self.runtime, "travel", self.name).submit("A flight, please", user=ANN)
        assert len((await turn.result()).requests) == 1

    async def finish(self):
        chat = Conversation(self.runtime, "travel", self.name)
        [request] = await chat.pending()
        assert (request.text, request.approvers) == ("Pay the flight?", "managers")
        for user in (ANN, CAROL):
            with pytest.raises(NotApproverError):
                await chat.answer({request.id: True}, user=user)
        turn = await chat.answer({request.id: True}, user=BOB)
        assert (await turn.result()).text == '{"pay":"paid to ann"}'
        assert [decision.user for entry in await chat.history() for decision in entry.decisions.values()] == ["bob"]


class CronReminders(Story):
    async def begin(self):
        agent = accountant(self.name)
        await self.runtime.remind(agent, "tick", name="leap-day", cron="30 4 29 2 *", timezone="Asia/Tokyo")
        await self.runtime.remind(agent, "tick", name="often", cron="* * * * * *")

    async def finish(self):
        reminders = {one.name: one for one in await self.runtime.reminders(accountant(self.name))}
        leap_day = reminders["leap-day"]
        assert (leap_day.cron, leap_day.timezone) == ("30 4 29 2 *", "Asia/Tokyo")
        assert f"{leap_day.due.astimezone(ZoneInfo('Asia/Tokyo')):%m-%d %H:%M}" == "02-29 04:30"
        await self.until_tried("tick", len(logged(self.log, self.name)) + 2)  # the second was scheduled by this host


STORIES = {
    "failure": StoredFailure,
    "order": StoredOrder,
    "resume": ResumedJob,
    "clean-up": InterruptedCleanUp,
    "parent": SuspendedParent,
    "open-approval": OpenApproval,
    "decided-approval": DecidedApproval,
    "tool-approval": ApprovalOfATool,
    "cron": CronReminders,
}


def story(runtime, log, name):
    return STORIES[name](runtime, log, name)
