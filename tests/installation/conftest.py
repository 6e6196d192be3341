"""The wheel that these tests install."""

import shutil
import sys

import pytest

from tests.support.cache import ROOT, uv


@pytest.fixture(scope="session")
def wheel(tmp_path_factory):
    source = tmp_path_factory.mktemp("source")
    shutil.copytree(ROOT / "zmqagents", source / "zmqagents", ignore=shutil.ignore_patterns("__pycache__", ".*"))
    for name in ("setup.cfg", "pyproject.toml", "LICENSE", "README.md"):
        shutil.copy(ROOT / name, source)
    uv("build", "--wheel", "--no-build-isolation", "--python", sys.executable, source)
    [built] = source.glob("dist/*.whl")
    return built
