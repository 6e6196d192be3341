"""Without npm's registry, a test that needs a package ends quickly and says why."""

import socket
from unittest import SkipTest

import pytest

from tests.support import cache, npm
from tests.support.requirements import require_tool

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest.fixture
def registry(monkeypatch, tmp_path):
    """The socket of a registry, which refuses connections until it listens."""
    require_tool("npm")
    with socket.socket() as registry:
        registry.bind(("127.0.0.1", 0))
        for spell in (str.lower, str.upper):
            monkeypatch.setenv(spell("npm_config_registry"), f"http://127.0.0.1:{registry.getsockname()[1]}")
            monkeypatch.setenv(spell("npm_config_noproxy"), "127.0.0.1")
        monkeypatch.setenv("ZMQAGENTS_REQUIRE_ALL", "0")
        monkeypatch.setattr(cache, "CACHE", tmp_path)
        monkeypatch.setattr(npm, "registry_problem", npm.registry_problem.__wrapped__)
        yield registry


def test_refused_connection_is_named_before_a_lock_is_taken(registry, tmp_path):
    with pytest.raises(SkipTest, match=r"needs npm's registry to install axe: .*ECONNREFUSED"):
        npm.node_modules("axe", ["axe-core"])
    assert list(tmp_path.iterdir()) == []


def test_silent_registry_is_given_up(registry, monkeypatch):
    registry.listen()
    monkeypatch.setattr(npm, "REGISTRY_TIMEOUT_S", 1)
    with pytest.raises(SkipTest, match="no answer within 1 s"):
        npm.node_modules("axe", ["axe-core"])


def test_installed_packages_need_no_registry(registry):
    folder = cache.cached("axe", lambda folder: folder.mkdir())
    assert npm.node_modules("axe", ["axe-core"]) == folder / "node_modules"
