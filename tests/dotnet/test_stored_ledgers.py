"""What the DurableAgents of a release have stored opens whole, and their unfinished work continues."""

from __future__ import annotations

import time

import pytest

from tests.compatibility.releases import RELEASES
from tests.compatibility.stored import captures, dumps
from tests.compatibility.stored.clock import set_back
from tests.compatibility.stored.loading import DOWNTIME_S
from tests.compatibility.stored.scene import Scene, number_of
from tests.dotnet.ledgers import new_site
from tests.dotnet.programs import MARKS
from tests.dotnet.stored import LIBRARIES, TEXT, path_of
from tests.dotnet.stored.work import change_cart, start_host, with_sidecar

pytestmark = [*MARKS, pytest.mark.slow]

FIRST = "0.10.0"
CAPTURED = [FIRST, *(release for release in RELEASES if number_of(release) >= number_of(captures.COMPLETE_SINCE))]


@pytest.fixture
def capture(release, library):
    return captures.read(path_of(release, library))


@pytest.fixture
async def site(release, capture, kind, tmp_path_factory, tmp_path):
    """A site with a sidecar on the restored store, shortly after its capture."""
    async with new_site(tmp_path_factory, tmp_path) as made:
        behind_s = int(time.time()) - capture.captured_s - DOWNTIME_S
        if kind == "export":
            scene = Scene("finish", release, made.store, capture.cluster, tmp_path, behind_s=behind_s)
            await scene.command("state", "import", "-", text="\n".join(capture.export))
        else:
            dumps.RESTORE[kind](capture.dump, made.store, behind_s)
        with set_back(behind_s):
            async with with_sidecar(made):
                yield made


@pytest.mark.parametrize("kind", ["sqlite", pytest.param("export", marks=pytest.mark.soak)])
@pytest.mark.parametrize("library", LIBRARIES)
@pytest.mark.parametrize("release", CAPTURED)
async def test_states_outcomes_and_unfinished_work_open_whole(site, capture, library, kind):
    sharp = await start_host(site, library=library)
    assert await change_cart(site, sharp) == "0.20 after 102 visits"
    if kind != "export":  # an export has no outcomes of calls
        assert await sharp.ask("send once", text=TEXT, id="order-1") == "1"
    assert await sharp.ask("submit", text="queued", id="queued") is None
    results = [await sharp.ask("result", id=name) for name in ("done", "failed", "running", "queued")]
    assert results == ["2", capture.files["failure"], "3", "4"]
    assert await site.ask("read") == f"{TEXT},done,running,queued"
    assert (await sharp.report("hangs"))["value"] == "reminded"
    await site.reads(TEXT, key="eve")
    await sharp.end()  # the sidecar would wait for the reminder's handler
