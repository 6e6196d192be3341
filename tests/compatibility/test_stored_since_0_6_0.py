"""Patches, SDK replies, turns' messages, shared state and pending reports move between 0.6.0 and this tree."""

import pytest

from tests.support.clusters import new_name
from tests.support.effort import soak
from zmqagents import __version__

pytestmark = [pytest.mark.integration, pytest.mark.slow]

ENGINES = ["sqlite", *soak("redis", "postgresql")]
ANN = ("ann", "cooks")


def begin(python, version, url):
    """Returns the name of the cluster."""
    cluster = new_name()
    assert python(version, "-m", "tests.compatibility.kitchen", "begin", url, cluster) == f"{version}\n"
    return cluster


def assert_finishes(python, version, url, cluster, reported_user=ANN):
    output = python(version, "-m", "tests.compatibility.kitchen", "finish", url, cluster)
    assert output == f"{reported_user} {reported_user}\n{version}\n"


@pytest.mark.parametrize("engine_url", ENGINES, indirect=True)
def test_work_continues_after_an_upgrade(python, engine_url):
    assert_finishes(python, __version__, engine_url, begin(python, "0.6.0", engine_url))


@pytest.mark.soak
@pytest.mark.parametrize("engine_url", ENGINES, indirect=True)
def test_work_continues_after_a_rollback(python, engine_url):
    assert_finishes(python, "0.6.0", engine_url, begin(python, __version__, engine_url))


@pytest.mark.soak
@pytest.mark.parametrize(
    ("exporter", "importer", "reported_user"),
    [
        ("0.6.0", __version__, None),  # its export lacks the user of a pending report
        (__version__, __version__, ANN),
        (__version__, "0.6.0", ANN),
    ],
)
def test_work_continues_from_an_export(python, tmp_path, exporter, importer, reported_user):
    old, new, export = f"sqlite://{tmp_path}/old.db", f"sqlite://{tmp_path}/new.db", tmp_path / "export.jsonl"
    cluster = begin(python, "0.6.0", old)
    export.write_text(python(exporter, "-m", "zmqagents", "state", "export", "--state", old))
    python(importer, "-m", "zmqagents", "state", "import", export, "--state", new)
    assert_finishes(python, importer, new, cluster, reported_user)
