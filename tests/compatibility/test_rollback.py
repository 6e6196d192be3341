"""The previous release finishes each scenario that this code has begun, as after a rolling upgrade is undone."""

from dataclasses import replace

import psycopg
import pytest

from tests.compatibility.releases import PREVIOUS, run_python
from tests.compatibility.stored import captures
from tests.compatibility.stored.scene import Scene, module_of
from tests.support.clusters import new_name
from tests.support.effort import soak
from tests.support.processes import ROOT
from tests.support.timeouts import DEADLINE_S
from zmqagents import __version__

pytestmark = [pytest.mark.integration, pytest.mark.slow]

IN_CI = ("office", "claims", "helpdesk", "payloads", "used_ids", "followers", "lent_file")


def play(source, scenario, scene):
    """Returns the version that has run the half."""
    return run_python(source, *scene.arguments(scenario), timeout_s=4 * DEADLINE_S).split()[-1]


def begin(scenario, url, folder):
    """Returns the scene for the second half."""
    if not getattr(module_of(scenario), "ROLLS_BACK", True):
        pytest.skip("its second half needs today's code")
    folder.mkdir()
    scene = Scene("begin", __version__, url, new_name(), folder)
    assert play(ROOT, scenario, scene) == __version__
    return replace(scene, half="finish")


@pytest.mark.parametrize("scenario", [*IN_CI, *soak(*(name for name in captures.SCENARIOS if name not in IN_CI))])
def test_work_continues_after_a_rollback(previous, scenario, tmp_path):
    scene = begin(scenario, f"sqlite://{tmp_path}/state.db", tmp_path / "files")
    assert play(previous, scenario, scene) == PREVIOUS


ON_SERVERS = sorted({name for release, name, engine in captures.captured() if engine == "redis"})


@pytest.mark.soak
@pytest.mark.parametrize("engine_url", ["redis", "postgresql"], indirect=True)
@pytest.mark.parametrize("scenario", ON_SERVERS)
def test_work_continues_on_a_server_after_a_rollback(previous, scenario, engine_url, tmp_path):
    assert play(previous, scenario, begin(scenario, engine_url, tmp_path / "files")) == PREVIOUS


@pytest.mark.soak
def test_previous_release_finds_the_stores_own_schema_if_its_url_names_it(previous, postgresql_server, tmp_path):
    name = new_name()
    with psycopg.connect(postgresql_server.fresh_url(), autocommit=True) as db:
        db.execute(f'CREATE DATABASE "{name}"')
    url = f"postgresql://postgres@/{name}?host={postgresql_server.folder}"
    scene = replace(begin(ON_SERVERS[0], url, tmp_path / "files"), url=f"{url}&options=-csearch_path%3Dzmqagents")
    assert play(previous, ON_SERVERS[0], scene) == PREVIOUS


@pytest.mark.soak
@pytest.mark.parametrize("scenario", [*ON_SERVERS, "helpdesk", "kitchen", "travel"])
def test_previous_release_continues_from_an_export(previous, scenario, tmp_path):
    scene = begin(scenario, f"sqlite://{tmp_path}/state.db", tmp_path / "files")
    export, url = tmp_path / "export.jsonl", f"sqlite://{tmp_path}/imported.db"
    export.write_text(run_python(ROOT, "-m", "zmqagents", "state", "export", "--state", scene.url))
    run_python(previous, "-m", "zmqagents", "state", "import", export, "--state", url)
    assert play(previous, scenario, replace(scene, url=url, is_imported=True)) == PREVIOUS
