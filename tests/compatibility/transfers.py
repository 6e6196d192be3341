"""Jobs that release 0.13.0 would replay wrongly. Each call and step appends a line to a log that all hosts share."""

from dataclasses import dataclass
from pathlib import Path

from autogen_core import AgentId, MessageContext, RoutedAgent, message_handler

from zmqagents import placement, send_part, step, wait_for_job, wait_for_signal

TYPES = ("teller", "catch-all", "stateless")
"""A host announces no message classes for the second type, and so takes any."""


@dataclass
class Transfer:
    workflow: str
    """The name of a method of ``Teller``."""


class Bank(RoutedAgent):
    def __init__(self, log):
        super().__init__("Holds the money")
        self.log = log

    @message_handler
    async def on_withdrawal(self, message: str, ctx: MessageContext) -> str:
        return write(self.log, message, "withdraw")


class Teller(RoutedAgent):
    def __init__(self, log, price):
        super().__init__("Moves money")
        self.log = log
        self.price = price

    @message_handler
    async def on_transfer(self, message: Transfer, ctx: MessageContext) -> str:
        return await getattr(self, message.workflow)(ctx.message_id)

    def _step(self, job_id, name):
        return step(name, lambda: write(self.log, job_id, name))

    async def _withdraw(self, job_id):
        await self.send_message(job_id, AgentId("bank", job_id))

    async def signalled(self, job_id):
        await self._withdraw(job_id)
        await wait_for_signal("go")
        return await self._step(job_id, "pay")

    async def cancelled(self, job_id):
        await self._withdraw(job_id)
        try:
            await wait_for_signal("never")
        finally:
            await self._step(job_id, "refund")

    async def resumed(self, job_id):
        """Fails in its first attempt."""
        await self._withdraw(job_id)
        await self._step(job_id, "check")
        return await step("pay", lambda: self._pay_at_second_try(job_id))

    retried = resumed

    def _pay_at_second_try(self, job_id):
        if "decline" not in logged(self.log, job_id):
            raise ConnectionError(write(self.log, job_id, "decline"))
        return write(self.log, job_id, "pay")

    async def parent(self, job_id):
        await self._withdraw(job_id)
        child = await self.runtime.submit(Transfer("child"), agent_of(f"{job_id}+child"), job_id=f"{job_id}+child")
        await wait_for_job(child)
        return await self._step(job_id, "pay")

    async def child(self, job_id):
        return await wait_for_signal("go")

    async def stopped(self, job_id):
        """Stops on a host with another price."""
        await step("quote", str, self.price)
        await wait_for_signal("go")
        return await self._step(job_id, "pay")

    async def streamed(self, job_id):
        await self._withdraw(job_id)
        await send_part("paying")
        return await self._step(job_id, "pay")


@placement("round_robin")
class StatelessTeller(Teller):
    pass


def write(log, job_id, what):
    with Path(log).open("a") as file:
        file.write(f"{job_id} {what}\n")
    return what


def logged(log, job_id):
    """What a job has written to the log, in order."""
    lines = (line.split(" ", 1) for line in Path(log).read_text().splitlines())
    return [what for who, what in lines if who == job_id]


def agent_of(job_id):
    """Each job has an agent of its own, whose type is the first part of the job's id."""
    return AgentId(job_id.partition("+")[0], job_id)


def job_of(runtime, job_id):
    return runtime.job(agent_of(job_id), job_id)


def submit(runtime, job_id):
    """The second part of the id names the workflow."""
    return runtime.submit(Transfer(job_id.split("+")[1]), agent_of(job_id), job_id=job_id)


async def host_tellers(runtime, log, price):
    await Bank.register(runtime, "bank", lambda: Bank(log))
    await Teller.register(runtime, "teller", lambda: Teller(log, price))
    await runtime.register_factory("catch-all", lambda: Teller(log, price))
    await StatelessTeller.register(runtime, "stateless", lambda: StatelessTeller(log, price))
