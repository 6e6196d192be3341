"""The examples without a chat take their model from the environment. test_failed_turns.py covers the others."""

import pytest

from examples.expense_approval.worker import ask_model
from examples.streaming_chat.model import complete
from tests.support.strict_provider import ANSWER, StrictProvider

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest.fixture
async def provider(monkeypatch):
    server = StrictProvider()
    monkeypatch.setenv("OPENAI_MODEL", "granite")
    monkeypatch.setenv("OPENAI_BASE_URL", server.url)
    monkeypatch.setenv("OPENAI_API_KEY", "unused")
    yield server
    await server.close()


def assert_asked_for_a_chat_completion(provider):
    [prompt] = provider.prompts
    assert '"granite"' in prompt
    assert '"messages"' in prompt


@pytest.mark.parametrize(
    ("example", "name"),
    [("agentchat_team", "writer"), ("agentchat_team", "editor"), ("agent_framework_workflow", "editor")],
)
async def test_team_member_uses_the_named_model(provider, example, name):
    agent = getattr(pytest.importorskip(f"examples.{example}.{name}"), name)()
    assert (await agent.run(task="Write a poem.")).messages[-1].to_text() == ANSWER
    assert_asked_for_a_chat_completion(provider)


async def test_expense_is_reviewed_by_the_named_model(provider):
    assert await ask_model("Is tea allowed?") == ANSWER
    assert_asked_for_a_chat_completion(provider)


async def test_streaming_chat_is_answered_by_the_named_model(provider):
    assert "".join([part async for part in complete([{"role": "user", "content": "Tea?"}])]) == ANSWER
    assert_asked_for_a_chat_completion(provider)
