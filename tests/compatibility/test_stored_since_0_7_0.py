"""Deadlines, persisted fields, refusals, redone jobs and turns of OpenAI's SDK move between 0.7.0 and this tree."""

import pytest

from tests.support.clusters import new_name
from tests.support.effort import soak
from zmqagents import __version__

pytest.importorskip("agents", reason="is installed only from Python 3.11")

pytestmark = [pytest.mark.integration, pytest.mark.slow]

ENGINES = ["sqlite", *soak("redis", "postgresql")]


def run(python, version, half, url, cluster):
    assert python(version, "-m", "tests.compatibility.travel", half, url, cluster) == f"{version}\n"


@pytest.mark.parametrize("engine_url", ENGINES, indirect=True)
@pytest.mark.parametrize(
    ("first", "second"), [("0.7.0", __version__), pytest.param(__version__, "0.7.0", marks=pytest.mark.soak)]
)
def test_work_continues_after_an_upgrade_or_a_rollback(python, engine_url, first, second):
    cluster = new_name()
    run(python, first, "begin", engine_url, cluster)
    run(python, second, "finish", engine_url, cluster)


@pytest.mark.soak
@pytest.mark.parametrize(("exporter", "importer"), [("0.7.0", __version__), (__version__, "0.7.0")])
def test_work_continues_from_an_export(python, tmp_path, exporter, importer):
    old, new, export = f"sqlite://{tmp_path}/old.db", f"sqlite://{tmp_path}/new.db", tmp_path / "export.jsonl"
    cluster = new_name()
    run(python, "0.7.0", "begin", old, cluster)
    export.write_text(python(exporter, "-m", "zmqagents", "state", "export", "--state", old))
    python(importer, "-m", "zmqagents", "state", "import", export, "--state", new)
    run(python, importer, "finish", new, cluster)
