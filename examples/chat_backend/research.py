"""A long job. Each section is a child job with a fixed id, so a retry resumes after the last finished one."""

from collections.abc import AsyncGenerator, Mapping, Sequence
from typing import Any

from autogen_agentchat.agents import BaseChatAgent
from autogen_agentchat.base import Response
from autogen_agentchat.messages import BaseChatMessage, ModelClientStreamingChunkEvent, TextMessage
from autogen_core import CancellationToken

from examples.chat_backend.settings import RETRY
from zmqagents import ZmqAgentRuntime
from zmqagents.agentchat import RemoteAgent, current_turn

SECTIONS = ("History", "Varieties", "Preparation", "Prices")


class Researcher(BaseChatAgent):
    """Reaches the model through the support agent, and so stays within its limit."""

    produced_message_types = (TextMessage,)

    def __init__(self, runtime: ZmqAgentRuntime) -> None:
        super().__init__("researcher", "Writes a report")
        self._runtime = runtime
        self._messages: list[dict[str, str]] = []

    async def on_messages_stream(
        self, messages: Sequence[BaseChatMessage], cancellation_token: CancellationToken
    ) -> AsyncGenerator[ModelClientStreamingChunkEvent | Response]:
        writer = RemoteAgent(self._runtime, "support", conversation=f"research/{current_turn().idempotency_key}")
        topic, report = messages[-1].to_text(), ""
        for section in SECTIONS:
            step = await writer.submit(f"Describe the {section.lower()} of {topic}.", turn_id=section, retry=RETRY)
            text = f"{section}\n{(await step.result()).chat_message.to_text()}\n\n"
            report += text
            yield ModelClientStreamingChunkEvent(content=text, source=self.name)
        self._messages += [{"source": "user", "content": topic}, {"source": self.name, "content": report.strip()}]
        yield Response(chat_message=TextMessage(content=report.strip(), source=self.name))

    async def on_messages(self, messages: Sequence[BaseChatMessage], cancellation_token: CancellationToken) -> Response:
        stream = self.on_messages_stream(messages, cancellation_token)
        [response] = [item async for item in stream if isinstance(item, Response)]
        return response

    async def on_reset(self, cancellation_token: CancellationToken) -> None:
        self._messages = []

    async def save_state(self) -> Mapping[str, Any]:
        return {"messages": self._messages}

    async def load_state(self, state: Mapping[str, Any]) -> None:
        self._messages = state["messages"]
