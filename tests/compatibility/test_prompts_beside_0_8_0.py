"""Release 0.8.0 escapes non-ASCII data in three frameworks, and sends no text file in Agent Framework."""

import json

import pytest

from tests.compatibility import bookings
from tests.integration.conversations import real_clients, shops
from zmqagents import __version__

pytestmark = [pytest.mark.integration, pytest.mark.slow]

FRAMEWORKS = [build.__name__ for build in real_clients.APIS]
ALWAYS = ("openai_agents", "agent_framework")


@pytest.mark.parametrize(
    "framework", [pytest.param(name, marks=() if name in ALWAYS else pytest.mark.soak) for name in FRAMEWORKS]
)
def test_waiting_and_failed_turns_replay_with_their_data_as_it_was(python, tmp_path, framework):
    shops.scripted(framework)  # skips the test if the framework is missing
    program = "-m", "tests.compatibility.bookings", framework, str(tmp_path)
    cities = json.loads(python("0.8.0", *program, "leave"))["cities"]
    assert len(cities) == 3
    finished = json.loads(python(__version__, *program, "finish"))
    assert finished == {"cities": cities, "model_calls": 3, "tools": ["Refund 815"], "warnings": []}


async def test_turns_of_this_release_replay_with_their_data_unescaped(tmp_path, capsys):
    for action in ("leave", "finish"):
        await bookings.main("pydantic_ai", tmp_path, action)
        assert json.loads(capsys.readouterr().out)["cities"] == ["東京"] * 3
