"""Turns that have called a local agent, and have paused. Release 0.11.0 has recorded that agent, and 0.12.0 has not."""

import json

import pytest

from tests.differential.location.frameworks import FRAMEWORKS
from zmqagents import __version__

pytestmark = [pytest.mark.integration, pytest.mark.slow]

OTHERS = [pytest.param(name, marks=pytest.mark.soak) for name in ("agentchat", "openai_agents", "agent_framework")]
each_framework = pytest.mark.parametrize("framework", ["pydantic_ai", *OTHERS])


@pytest.fixture
def take_turns(python, tmp_path, framework):
    """Begins the turns of ``drafts.py`` with the first of these versions, and answers with each of the others."""
    pytest.importorskip(FRAMEWORKS[framework].package)

    def run(version, draft):
        store = f"sqlite://{tmp_path}/state.db"
        return json.loads(python(version, "-m", "tests.compatibility.drafts", store, tmp_path.name, draft, framework))

    def take(first, *later):
        assert all(events[-1] == "asked" for events in run(first, "first draft").values())
        return [run(version, "second draft") for version in later]

    return take


@each_framework
def test_turns_that_0_11_0_has_paused_replay_their_callees(take_turns):
    [events] = take_turns("0.11.0", __version__)
    assert events == {"tool": ["published: first"], "function": ["published: first"], "callee_asks": ["confirmed: yes"]}


@each_framework
def test_turns_that_0_12_0_has_paused_repeat_their_callees_with_a_warning(take_turns):
    [events] = take_turns("0.12.0", __version__)
    repeated = ["paid", "published: later", "warned"]
    assert events == {"tool": repeated, "function": repeated, "callee_asks": ["confirmed: yes"]}


@pytest.mark.soak
@pytest.mark.parametrize("framework", ["langgraph"])
@pytest.mark.parametrize("version", ["0.11.0", "0.12.0"])
def test_paused_graph_repeats_the_graph_that_it_has_called_with_a_warning(take_turns, version):
    assert take_turns(version, __version__) == [{"tool": ["paid", "published: later", "warned"]}]


@each_framework
def test_0_12_0_repeats_the_callees_of_our_paused_turns_and_asks_a_callees_question_again(take_turns):
    after_rollback, after_upgrade = take_turns(__version__, "0.12.0", __version__)
    repeated = ["paid", "published: later"]
    assert after_rollback == {"tool": repeated, "function": repeated, "callee_asks": ["asked"]}
    assert after_upgrade["callee_asks"] == ["confirmed: yes"]
