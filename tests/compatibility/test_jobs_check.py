"""``zmqagents jobs check`` reads the stores of earlier releases without migrating them."""

import os

import pytest

from tests.compatibility import claims, helpdesk
from tests.compatibility.releases import each_release, run_python
from tests.compatibility.test_waiting_work import fill
from tests.support.commands import run
from tests.support.databases import contents_of

pytestmark = [pytest.mark.integration, pytest.mark.slow]


async def host_claims(runtime):
    await claims.host_adjusters(runtime, os.environ["LOG"])


async def host_all(runtime):
    await host_claims(runtime)
    await helpdesk.host_desks(runtime, os.environ["LOG"])


async def check(setup, url, log):
    before = contents_of(url)
    ended = await run(
        "jobs", "check", f"tests.compatibility.test_jobs_check:{setup}", "--state", url, "--json", LOG=str(log)
    )
    assert ended.status == 0, ended
    assert (contents_of(url), log.exists()) == (before, False)
    return ended.document


async def test_store_without_records_is_not_migrated(source_of, engine_url, tmp_path):
    (export := tmp_path / "export").write_text('{"agent": "cart/ann", "state": {}}\n')
    run_python(source_of("0.1.0"), "-m", "zmqagents.cli", "state", "import", export, "--state", engine_url)
    assert (await check("host_claims", engine_url, tmp_path / "log"))["jobs"] == 0


@pytest.mark.soak
@pytest.mark.parametrize("release", each_release("0.3.0", always_first=False))
async def test_waiting_jobs_pass_and_turns_are_not_checked(package_of, release, tmp_path):
    url = f"sqlite://{tmp_path}/state.db"
    fill(package_of(release), url, tmp_path / "earlier")
    report = await check("host_all", url, tmp_path / "log")
    assert {one["kind"] for one in report["findings"]} == ({"turn", "old_journal"} if release == "0.3.0" else {"turn"})
    assert report["passed"] >= len(claims.OUTCOMES)
