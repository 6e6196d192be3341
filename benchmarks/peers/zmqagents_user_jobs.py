"""zmqagents: jobs that users submit: each to her own agent with the option ``own``, or else to shared agents."""

from __future__ import annotations

from itertools import cycle

from autogen_core import AgentId, MessageContext, message_handler

from benchmarks.wire import BenchError
from zmqagents import current_user
from zmqagents.http import user_key

from .agents import Answer, Ask
from .base import Adapter, Address
from .databases import Database
from .kept_agents import AGENTS, Counting
from .zmqagents_runtime import MEET_TIMEOUT_S, ZmqCaller, ZmqServer, make_runtime

TYPE = "personal"


class Personal(Counting):
    """Also names the user in its answer."""

    @message_handler
    async def on_ask(self, message: Ask, ctx: MessageContext) -> Answer:  # type: ignore[override]
        """Answer one call."""
        self._count += 1
        return Answer(f"{current_user()}{message.text}")


class UserJobServer(ZmqServer):
    """Hosts the agents."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._runtime = make_runtime({"settings": {"state": address["store"]}}, address)
        await Personal.register(self._runtime, TYPE, Personal)
        await self._runtime.start()
        return address


class UserJobCaller(ZmqCaller):
    """Submits jobs for one user after another; it has no store."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        await super().start(address)
        await self._runtime.wait_for_agents(TYPE, 1, MEET_TIMEOUT_S)
        users = {f"user-{number}": str(number) for number in range(AGENTS)}
        self._targets = cycle(
            (user, AgentId(TYPE, user_key(user, key) if self.options["own"] else key)) for user, key in users.items()
        )
        return address

    async def call(self, prepared: Ask) -> Answer:
        """See Caller. Raises BenchError unless the job has run for its user."""
        user, agent = next(self._targets)
        answer = await (await self._runtime.submit(prepared, agent, user=user)).result()
        if answer.text != user + prepared.text:
            raise BenchError(f"the job of {user} has answered {answer.text:.80}")
        return Answer(prepared.text)


ADAPTER = Adapter(UserJobCaller, UserJobServer, Database)
