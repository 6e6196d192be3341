"""The .NET library's unit tests."""

from __future__ import annotations

import asyncio
import re
from subprocess import PIPE, STDOUT

import pytest

from tests.dotnet.programs import HERE, MARKS, RUNTIMES, built, shared
from tests.support.clusters import within
from tests.support.forwarders import clean_environment
from tests.support.processes import ROOT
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
