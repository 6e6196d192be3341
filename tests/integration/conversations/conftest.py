import pytest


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
