"""The commands of examples/deploy work with the arguments and environments in its files."""

from __future__ import annotations

import stat
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.deploy.pods import Site, new_site
from tests.deploy.stories import provide_secrets, serve_a_customer
from tests.support.databases import PostgresqlServer
from tests.support.effort import soak
from zmqagents.keys import forwarder_key, make_key

pytestmark = pytest.mark.integration


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    async with new_site(Site(tmp_path)) as site:
        yield site


@pytest.mark.parametrize("variant", ["kubernetes", *soak("compose")])
async def test_example_serves_a_customer(site: Site, postgresql_server: PostgresqlServer, variant: str) -> None:
    site.store_url = postgresql_server.fresh_url()
    await serve_a_customer(site, variant, workers=2)


@pytest.mark.parametrize(
    ("variant", "store"),
    [("compose-forwarders", "database"), pytest.param("kubernetes-forwarders", "redis", marks=pytest.mark.soak)],
)
async def test_overlay_serves_a_customer(site: Site, variant: str, store: str) -> None:
    await site.start_redis(store)
    await serve_a_customer(site, variant, workers=1)


async def test_next_start_of_compose_keeps_the_secrets_that_exist(site: Site) -> None:
    (site.secrets / "tokens").write_text("mine")
    provide_secrets(site, "compose")
    assert (site.secrets / "tokens").read_text() == "mine"
    assert stat.S_IMODE((site.secrets / "cluster.key").stat().st_mode) == 0o600


async def test_next_start_of_compose_gives_forwarders_the_keys_of_a_rotation(site: Site) -> None:
    keys = make_key(), make_key()
    (site.secrets / "cluster.key").write_text("\n".join(keys))
    (site.forwarder_secrets / "forwarder.key").write_text("outdated")
    provide_secrets(site, "compose-forwarders")
    [file] = site.forwarder_secrets.iterdir()
    assert file.read_text().split() == [forwarder_key(key, "shop") for key in keys]


async def test_secret_of_the_forwarders_has_only_their_key(site: Site) -> None:
    provide_secrets(site, "kubernetes-forwarders")
    [file] = site.forwarder_secrets.iterdir()
    assert file.read_text().split() == [forwarder_key((site.secrets / "cluster.key").read_text().strip(), "shop")]
