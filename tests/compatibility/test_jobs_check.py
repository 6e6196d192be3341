"""``zmqagents jobs check`` reads the stores of earlier releases without migrating them."""

import os

import pytest

from tests.compatibility import claims, helpdesk
from tests.compatibility.releases import RELEASES
from tests.compatibility.stored.loading import empty_store, restored
from tests.support.databases import contents_of
from tests.support.effort import soak

pytestmark = [pytest.mark.integration, pytest.mark.slow]

WITH_STEPS = list(RELEASES)[2:]


async def host_claims(runtime):
    await claims.host_adjusters(runtime, os.environ["LOG"])


async def host_desks(runtime):
    await helpdesk.host_desks(runtime, os.environ["LOG"])


@pytest.fixture
def check(request, tmp_path):
    """Returns the report on a capture, which must change neither the store nor a log."""

    async def check(setup, release, scenario, engine="sqlite"):
        url, log = empty_store(request, engine), tmp_path / "log"
        async with restored(release, scenario, engine, url, tmp_path / "files") as scene:
            before = contents_of(url)
            report = await scene.document("jobs", "check", f"tests.compatibility.test_jobs_check:{setup}", LOG=str(log))
            assert (contents_of(url), log.exists()) == (before, False)
        return report

    return check


@pytest.mark.parametrize("engine", ["sqlite", "redis", "postgresql"])
async def test_store_without_records_is_not_migrated(check, engine):
    assert (await check("host_claims", "0.1.0", "shop", engine))["jobs"] == 0


@pytest.mark.parametrize("release", [WITH_STEPS[0], *soak(*WITH_STEPS[1:])])
async def test_waiting_jobs_pass(check, release):
    report = await check("host_claims", release, "claims")
    assert report["findings"] == []
    assert report["passed"] >= len(claims.OUTCOMES)


@pytest.mark.soak
@pytest.mark.parametrize("release", WITH_STEPS)
async def test_turns_are_not_checked(check, release):
    assert {one["kind"] for one in (await check("host_desks", release, "helpdesk"))["findings"]} == {"turn"}
