"""The paths that identify the unnamed cluster's folder."""

from pathlib import Path

import pytest

from zmqagents.config import make_config
from zmqagents.folder import Folder, folder_of
from zmqagents.keys import make_key
from zmqagents.runner.app_paths import AppPaths


@pytest.fixture
def site(tmp_path):
    for release in ("v1", "v2"):
        (tmp_path / "releases" / release / "api").mkdir(parents=True)
    return tmp_path


@pytest.fixture
def paths_in(monkeypatch):
    def find(directory, pwd=""):
        monkeypatch.chdir(directory)
        monkeypatch.setenv("PWD", str(pwd))
        return set(map(Path, folder_of(make_config({})).paths))

    return find


def test_ids_are_those_of_the_specification():
    assert Folder(("/srv/app/current",)).ids == ("b5867e15d4171aab",)


@pytest.mark.parametrize("settings", [{"cluster": "shop"}, {"cluster_key": make_key()}, {"insecure_lan": True}])
def test_only_the_unnamed_cluster_has_a_folder(settings):
    assert folder_of(make_config(settings)) is None


def test_link_of_any_name_counts_if_the_shell_has_entered_it(site, paths_in):
    (site / "live").symlink_to("releases/v1")
    assert paths_in(site / "live", pwd=site / "live") == {site / "releases/v1", site / "live"}
    assert paths_in(site / "live") == {site / "releases/v1"}


def test_link_named_current_is_found_without_pwd(site, paths_in):
    (site / "current").symlink_to("releases/v1")
    assert paths_in(site / "current/api") == {site / "releases/v1/api", site / "current/api"}
    assert paths_in(site / "releases/v2") == {site / "releases/v2"}


@pytest.mark.parametrize("pwd", ["releases/v2", "gone"])
def test_stale_pwd_is_ignored(site, paths_in, pwd):
    assert paths_in(site / "releases/v1", pwd=site / pwd) == {site / "releases/v1"}


def test_deleted_folders_have_nothing_in_common(site, monkeypatch):
    monkeypatch.chdir(site / "releases/v1/api")
    (site / "releases/v1/api").rmdir()
    assert folder_of(make_config({})).ids != folder_of(make_config({})).ids


def test_workers_belong_to_an_absolute_app_dir_or_else_to_the_working_directory(site, monkeypatch):
    monkeypatch.chdir(site)
    assert AppPaths(Path("releases/v1")).folder.paths == (str(site),)
    (site / "live").symlink_to("releases/v1")
    paths = AppPaths(site / "live")
    (site / "live").unlink()
    (site / "live").symlink_to("releases/v2")
    assert paths.folder.paths == (str(site / "releases/v2"), str(site / "live"))
