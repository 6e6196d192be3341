"""The file of the user key, and who needs it."""

import os
import sys
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import pytest

from zmqagents.cli.checks.findings import Severity
from zmqagents.cli.checks.key import check_cluster_key
from zmqagents.cli.target import Target
from zmqagents.config import RuntimeConfig
from zmqagents.errors import ConfigError
from zmqagents.forwarder import ForwarderSettings
from zmqagents.keys import check_key, forwarder_key, make_key
from zmqagents.user_key import key_file, user_key

needs_modes = pytest.mark.skipif(sys.platform == "win32", reason="Windows has neither modes nor user ids")


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return tmp_path / "state"


@pytest.fixture
def no_home(home):
    home.touch()  # not even root can create a folder in a file


def test_first_use_creates_the_key_and_later_ones_read_it(home):
    key = check_key(user_key(), "the user key")
    assert (home / "zmqagents/local.key").read_text() == f"{key}\n"
    assert user_key() == key


def test_all_who_start_at_once_get_one_key_and_leave_no_draft(monkeypatch):
    all_have_found_no_file = Barrier(8)

    def make_key_together():
        all_have_found_no_file.wait()
        return make_key()

    monkeypatch.setattr("zmqagents.user_key.make_key", make_key_together)
    with ThreadPoolExecutor(8) as pool:
        assert set(pool.map(lambda _: user_key(), range(8))) == {key_file().read_text().strip()}
    assert list(key_file().parent.iterdir()) == [key_file()]


@needs_modes
def test_folder_is_closed_to_other_users_and_the_file_is_private():
    key_file().parent.mkdir(parents=True)
    key_file().parent.chmod(0o777)
    user_key()
    assert [path.stat().st_mode & 0o777 for path in (key_file().parent, key_file())] == [0o700, 0o600]


@needs_modes
@pytest.mark.parametrize("mode", [0o640, 0o604, 0o620])
def test_file_that_is_open_to_others_is_refused(mode):
    user_key()
    key_file().chmod(mode)
    with pytest.raises(ConfigError, match=r"local.key, is open to other users .* Delete it"):
        user_key()


@pytest.mark.skipif(sys.platform == "win32" or os.geteuid() != 0, reason="only root can give a file away")
@pytest.mark.parametrize("name", ["zmqagents", "zmqagents/local.key"])
def test_folder_or_file_of_another_user_is_refused(home, name):
    user_key()
    os.chown(home / name, 54_321, -1)
    with pytest.raises(ConfigError, match="belongs to another user"):
        user_key()


@pytest.mark.parametrize(
    "content",
    [b"", make_key()[:-1].encode(), b"x" * 40, b"\xff\xfe\xfd", forwarder_key(make_key(), "c").encode(), b"x" * 5_000],
    ids=["empty", "cut", "self-chosen", "binary", "a forwarder key", "large"],
)
def test_damaged_file_is_refused_and_kept(content):
    user_key()
    key_file().write_bytes(content)
    with pytest.raises(ConfigError, match=r"local.key, is empty or damaged. Delete it"):
        user_key()
    assert key_file().read_bytes() == content


@pytest.mark.usefixtures("no_home")
@pytest.mark.parametrize(
    "settings",
    [
        RuntimeConfig(),
        RuntimeConfig(discovery="none", seeds=("tcp://127.0.0.1:1",)),
        RuntimeConfig(discovery="none", broker_url="tcp://127.0.0.1:1"),
        RuntimeConfig(discovery="none", port=1),
        ForwarderSettings(),
    ],
    ids=["mDNS", "a seed", "a forwarder's member", "a port", "a forwarder"],
)
def test_process_that_meets_others_is_told_what_to_set_without_a_writable_home(settings):
    with pytest.raises(ConfigError, match=r"can't be kept in .* Set XDG_STATE_HOME"):
        settings.curve_secrets()


@pytest.mark.parametrize("kind", [RuntimeConfig, ForwarderSettings])
def test_cluster_key_and_insecure_lan_need_no_file(home, kind):
    assert kind(insecure_lan=True).curve_secrets() == ()
    assert len(kind(cluster_key=make_key()).curve_secrets()) == 1
    assert not home.exists()


def test_doctor_names_the_file_and_its_fault_but_never_the_key():
    finding = check_cluster_key(Target())
    assert finding.status is Severity.OK
    assert str(key_file()) in finding.seen
    assert user_key() not in finding.seen
    key_file().write_text("")
    assert check_cluster_key(Target()).status is Severity.FAIL
