"""The agents. Run them with: zmqagents run examples.chat_backend.agents:setup --workers 3"""

import os
from collections.abc import AsyncIterator

from autogen_agentchat.agents import AssistantAgent
from autogen_core.models import ModelInfo
from autogen_ext.models.openai import OpenAIChatCompletionClient

from examples.chat_backend import payments
from examples.chat_backend.research import Researcher
from examples.chat_backend.settings import EXPIRE_S, MODEL_LIMIT
from zmqagents import ZmqAgentRuntime
from zmqagents.agentchat import current_turn, host


def refund(order: int) -> str:
    """Refund an order."""
    # A retried turn calls its tools again. The key is the same each time, so the payment is made once.
    return payments.refund(order, idempotency_key=f"{current_turn().idempotency_key}/{order}")


async def setup(runtime: ZmqAgentRuntime) -> AsyncIterator[None]:
    model = OpenAIChatCompletionClient(  # it reads OPENAI_BASE_URL itself
        model=os.environ.get("OPENAI_MODEL", "gpt-4o-mini"),
        api_key=os.environ.get("OPENAI_API_KEY", "none"),
        model_info=ModelInfo(
            function_calling=True, vision=False, json_output=False, structured_output=False, family="unknown"
        ),
    )

    def support() -> AssistantAgent:
        return AssistantAgent(
            "support",
            model,
            system_message="You are the support desk of a tea shop. Answer in plain text.",
            tools=[refund],
            reflect_on_tool_use=True,
            model_client_stream=True,
        )

    await host(runtime, support, per_cluster=MODEL_LIMIT, expire_s=EXPIRE_S)
    await host(runtime, lambda: Researcher(runtime), expire_s=EXPIRE_S)
    yield
    await model.close()
