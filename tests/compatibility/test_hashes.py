"""An upgrade doesn't change the arguments of a step, although our own classes gain fields."""

import pytest

from tests.compatibility.releases import each_release
from tests.support.clusters import new_name
from zmqagents import __version__

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest.mark.parametrize("release", each_release("0.7.0"))
def test_new_fields_change_no_hash(python, release):
    released, current = (python(version, "-m", "tests.compatibility.hashes") for version in (release, __version__))
    assert "HistoryEntry" in released
    changed = [line.split()[0] for line in released.splitlines() if line not in current]
    assert not changed, "put the new field last, with a default, and list its class in conversations/hashed_classes.py"


def assert_continues(python, folder, first, second):
    place = f"sqlite:///{folder}/state.db", new_name()
    for version, half in ((first, "begin"), (second, "finish")):
        assert python(version, "-m", "tests.compatibility.newsroom", half, *place) == f"{version}\n"


@pytest.mark.parametrize("version", each_release("0.6.0", always_first=False))
def test_job_that_has_passed_a_response_on_replays_after_an_upgrade(python, tmp_path, version):
    assert_continues(python, tmp_path, version, __version__)


@pytest.mark.soak
@pytest.mark.parametrize("version", [*each_release("0.7.0"), __version__])
def test_job_that_has_passed_a_response_on_replays_after_a_restart_or_a_rollback(python, tmp_path, version):
    assert_continues(python, tmp_path, __version__, version)
