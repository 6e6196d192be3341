"""The agent through which C# processes submit jobs and set reminders (SPEC.md section 13.2)."""

from __future__ import annotations

from typing import Any

import msgspec
from autogen_core import AgentId, BaseAgent, MessageContext

from zmqagents.errors import RemoteCallError
from zmqagents.runtime.api.agents import placement
from zmqagents.runtime.api.client import ZmqAgentRuntime
from zmqagents.runtime.api.jobs import Retry
from zmqagents.runtime.api.serialization import OpaquePayload
from zmqagents.sidecar.payloads import opaque
from zmqagents.sidecar.proxy import PASSED_ON

SERVICE = "zmqagents.sidecar"


class _Request(msgspec.Struct):
    action: str
    agent: str
    name: str
    """Of the job or reminder."""
    type: str | None = None
    content_type: str | None = None
    base64: bytes | None = None
    attempts: int = 1
    in_s: float = 0.0
    every_s: float | None = None

    def message(self) -> OpaquePayload:
        """Return the message of a job or reminder. Raises ValueError if it is missing."""
        if self.type is None or self.content_type is None or self.base64 is None:
            raise ValueError(f"{self.action!r} needs a message: the members type, content_type and base64")
        return opaque(self.type, self.content_type, self.base64)


@placement("least_loaded")
class Service(BaseAgent):
    """Submits jobs and sets reminders for C# processes."""

    def __init__(self, runtime: ZmqAgentRuntime) -> None:
        super().__init__("Submits jobs and sets reminders for C# processes")
        self._cluster = runtime

    async def on_message_impl(self, message: OpaquePayload, ctx: MessageContext) -> Any:  # noqa: ARG002
        """Perform one request."""
        request = msgspec.json.decode(message.payload, type=_Request)
        agent = AgentId.from_str(request.agent)
        match request.action:
            case "submit":
                body = request.message()
                await self._cluster.submit(body, agent, job_id=request.name, retry=Retry(attempts=request.attempts))
            case "result":
                return await self._result(agent, request.name)
            case "remind":
                body = request.message()
                await self._cluster.remind(agent, body, name=request.name, in_s=request.in_s, every_s=request.every_s)
            case "cancel_reminder":
                return await self._cluster.cancel_reminder(agent, request.name)
            case _:
                raise NotImplementedError(f"{request.action!r} needs a newer sidecar")
        return None

    async def _result(self, agent: AgentId, job_id: str) -> Any:
        try:
            return await self._cluster.job(agent, job_id).result()
        except RemoteCallError as error:
            setattr(error, PASSED_ON, str(self.id))
            raise
