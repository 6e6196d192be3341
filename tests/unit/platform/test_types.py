import subprocess
import sys

import pytest

from tests.support.processes import ROOT


@pytest.mark.soak
@pytest.mark.parametrize(("platform", "paths"), [("darwin", []), ("win32", ["zmqagents"])])
def test_package_uses_only_what_the_platform_has(platform, paths):
    """On macOS, tools/test also checks the tools, benchmarks and examples."""
    command = [sys.executable, "-m", "mypy", f"--platform={platform}", f"--cache-dir=.mypy_cache/{platform}"]
    checked = subprocess.run([*command, *paths], cwd=ROOT, capture_output=True, text=True, check=False)
    assert checked.returncode == 0, checked.stdout
