"""A host of the Python twin of the C# ledgers in ``tests/dotnet/durable``."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

from autogen_core import MessageContext, RoutedAgent, message_handler, type_subscription
from google.protobuf.wrappers_pb2 import StringValue
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider

from tests.integration.programs.reporting import SETTINGS, Commands, report
from tests.support.ledgers import Act, Note, NoteSerializer
from zmqagents import ZmqAgentRuntime, concurrency


@type_subscription("acts")
@concurrency(per_agent=1)
class Ledger(RoutedAgent):
    def __init__(self) -> None:
        super().__init__("A ledger")
        self.entries: list[str] = []

    @message_handler
    async def on_act(self, message: Act, ctx: MessageContext) -> str:
        match message.verb:
            case "where":
                return str(SETTINGS["instance_id"])
            case "read":
                return ",".join(self.entries)
            case "trace":
                return f"{trace.get_current_span().get_span_context().trace_id:032x}"
            case "fail":
                raise ValueError("it failed")
            case "hang":
                report("hangs", value=message.text)
                try:
                    await asyncio.Event().wait()
                finally:
                    report("cancelled", value=message.text)
        self.entries.append(message.text)
        return str(len(self.entries))

    @message_handler
    async def on_note(self, message: Note, ctx: MessageContext) -> Note:
        return Note(f"{message.text} of version {message.version}", 2)

    @message_handler
    async def on_protobuf(self, message: StringValue, ctx: MessageContext) -> StringValue:
        return StringValue(value=message.value + "!")

    async def save_state(self) -> Mapping[str, Any]:
        return {"entries": self.entries}

    async def load_state(self, state: Mapping[str, Any]) -> None:
        self.entries = state["entries"]


async def main() -> None:
    commands = Commands()
    runtime = ZmqAgentRuntime(tracer_provider=TracerProvider(), **SETTINGS)
    await Ledger.register(runtime, "ledger", Ledger)
    runtime.add_message_serializer(NoteSerializer())
    await runtime.start()
    report("started")
    await runtime.wait_until_stopped()
    del commands


asyncio.run(main())
