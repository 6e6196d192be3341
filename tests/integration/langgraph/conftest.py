import pytest

from zmqagents.conversations import Conversation, host


@pytest.fixture(autouse=True)
def _no_tracing(monkeypatch):
    monkeypatch.setenv("LANGSMITH_TRACING_V2", "false")


@pytest.fixture
def hosted(here, there):
    async def hosted(graph, **options):
        await host(there, graph, name="graph", **options)
        await here.wait_for_agents("graph")
        return Conversation(here, "graph", "ann")

    return hosted


@pytest.fixture
def ran():
    return []


@pytest.fixture
def note(ran):
    """Creates a node that notes its name, after it has failed the given number of times."""

    def note(name, failures=0):
        async def node(state):
            ran.append(name)
            if ran.count(name) <= failures:
                raise ConnectionError(name)
            return {"notes": [name]}

        return node

    return note
