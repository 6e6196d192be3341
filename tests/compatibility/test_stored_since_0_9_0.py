"""Tool keys, imported chats, citations and arrays that 0.9.0 has stored open in this tree."""

import pytest

from tests.support.clusters import new_name
from tests.support.effort import soak
from zmqagents import __version__

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest.fixture
def run(python, tmp_path):
    cluster = new_name()

    def run(version, half, url):
        assert python(version, "-m", "tests.compatibility.studio", half, url, cluster, tmp_path) == f"{version}\n"

    return run


@pytest.mark.parametrize("engine_url", ["sqlite", *soak("redis", "postgresql")], indirect=True)
def test_work_continues_after_an_upgrade(run, engine_url):
    run("0.9.0", "begin", engine_url)
    run(__version__, "finish", engine_url)


def test_work_continues_from_an_export(python, run, tmp_path):
    old, new, export = f"sqlite://{tmp_path}/old.db", f"sqlite://{tmp_path}/new.db", tmp_path / "export.jsonl"
    run("0.9.0", "begin", old)
    export.write_text(python("0.9.0", "-m", "zmqagents", "state", "export", "--state", old))
    python(__version__, "-m", "zmqagents", "state", "import", export, "--state", new)
    run(__version__, "finish", new)
