import pytest

from tests.integration.conversations.plain import PlainAdapter, PlainAgent, echo
from zmqagents.conversations import Conversation, host


@pytest.fixture
def store(tmp_path):
    return f"sqlite:///{tmp_path}/state.db"


@pytest.fixture
async def there(cluster, store):
    """The runtime that hosts the agents."""
    return await cluster.host(state=store, drain_timeout_s=0.1)


@pytest.fixture
async def here(cluster, there):
    """Their caller, which has no store."""
    return await cluster.host()


@pytest.fixture
def hosted(here, there):
    """Hosts a function of the turn, and returns Ann's conversation with it."""

    async def host_function(respond=echo, agent=None, adapter=PlainAdapter, **options):
        await host(there, agent or PlainAgent(respond), adapter=adapter, **options)
        await here.wait_for_agents("plain")
        return Conversation(here, "plain", "ann")

    return host_function
