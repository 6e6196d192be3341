"""The .NET library's unit tests, and its project paths."""

from __future__ import annotations

import asyncio
import re
import shutil
from pathlib import Path
from subprocess import PIPE, STDOUT

import pytest

from tests.compatibility.releases import RELEASES, checkout
from tests.dotnet.programs import HERE, MARKS, RUNTIMES, built, shared
from tests.support.clusters import within
from tests.support.forwarders import clean_environment
from tests.support.processes import ROOT
from tests.support.sampling import reduced
from tests.support.timeouts import DEADLINE_S

pytestmark = MARKS


@pytest.mark.parametrize("runtime", RUNTIMES)
async def test_dotnet_unit_tests_pass(runtime: str, tmp_path_factory: pytest.TempPathFactory) -> None:
    program = built(HERE / "unit" / "UnitTests.csproj", shared(tmp_path_factory), runtime)
    command = [*program, str(ROOT / "tests" / "vectors")]
    tests = await asyncio.create_subprocess_exec(*command, env=clean_environment(), stdout=PIPE, stderr=STDOUT)
    try:
        output, _ = await within(tests.communicate(), 3 * DEADLINE_S)  # for the whole suite
    finally:
        if tests.returncode is None:
            tests.kill()
    assert tests.returncode == 0, output.decode()
    assert re.search(r"^[1-9]\d* passed, 0 failed$", output.decode(), flags=re.MULTILINE)


# The library has moved between these. Since 0.4.0, it is where test_example.py finds it.
@pytest.mark.parametrize("version", reduced(["0.3.0", "0.4.0"], to=["0.3.0"]))
def test_project_of_a_release_builds_with_its_reference_unchanged(tmp_path: Path, version: str) -> None:
    checkout(RELEASES[version], tmp_path, ["examples/dotnet/Analytics"])
    for folder in ("dotnet", "examples/dotnet/ZmqAgents"):
        shutil.copytree(ROOT / folder, tmp_path / folder, ignore=shutil.ignore_patterns("bin", "obj"))
    (tmp_path / "built").mkdir()
    _, program = built(tmp_path / "examples/dotnet/Analytics/Analytics.csproj", tmp_path / "built")
    assert Path(program).with_name("ZmqAgents.dll").exists()
