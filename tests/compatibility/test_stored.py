"""What each release has stored or exported opens whole, and its unfinished work continues. See stored/README.md."""

import pytest

from tests.compatibility.releases import PREVIOUS, RELEASES
from tests.compatibility.stored import captures
from tests.compatibility.stored.loading import empty_store, restored
from tests.compatibility.stored.scene import module_of
from tests.support.mistakes import messages_named
from zmqagents import __version__

pytestmark = [pytest.mark.integration, pytest.mark.slow]


def is_in_ci(release, scenario, kind):
    """Whether the case is no soak. CI opens every release in every form, and most SQLite dumps."""
    if scenario == "shop" or (scenario, kind) == ("erasure_after_rollback", "export"):  # only that has reminder rows
        return True
    if kind not in ("sqlite", "files"):
        return scenario == "office" and release in ("0.2.0", PREVIOUS)
    if scenario == "helpdesk":  # it is expensive; the first two have formats of their own
        return release in ("0.3.0", "0.4.0", PREVIOUS)
    return True


def cases():
    for release, scenario, engine in captures.captured():
        for kind in ("sqlite", "export") if engine == "sqlite" else (engine,):
            marks = () if is_in_ci(release, scenario, kind) else pytest.mark.soak
            yield pytest.param(release, scenario, kind, marks=marks, id=f"{scenario}-{release}-{kind}")


@pytest.mark.parametrize(("release", "scenario", "kind"), list(cases()))
async def test_work_continues_after_an_upgrade(request, release, scenario, kind, tmp_path, caplog):
    async with restored(release, scenario, kind, empty_store(request, kind), tmp_path / "files") as scene:
        await scene.play(scenario)
    assert messages_named(caplog, "record-unreadable") == []


@pytest.mark.parametrize("scenario", captures.SCENARIOS)
def test_every_release_has_its_captures(scenario):
    assert set(module_of(scenario).RELEASES) <= {*RELEASES, __version__}
    expected = {(release, engine) for release in RELEASES for engine in captures.engines_of(release, scenario)}
    found = {(release, engine) for release, name, engine in captures.captured() if name == scenario}
    assert found == expected, "run tools/capture-stores RELEASE"
