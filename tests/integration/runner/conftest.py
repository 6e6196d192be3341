import sys

import pytest

from tests.integration.runner.runners import APP, Runner
from tests.support.curve import state_home
from tests.support.forwarders import clean_environment
from tests.support.processes import ROOT


@pytest.fixture
async def caller(cluster):
    return await cluster.host()


@pytest.fixture
def run(cluster, caller, tmp_path):
    started = []

    def start(*options, app=APP, reference="app:setup", popen=None, **variables):
        (tmp_path / "app.py").write_text(app)
        own = {"PYTHONPATH": str(ROOT), "XDG_STATE_HOME": state_home(tmp_path), **variables}
        target = ["--cluster", cluster.name, "--discovery", "none", "--seed", cluster.endpoints()[0]]
        started.append(Runner(tmp_path, [reference, *target, *options], clean_environment() | own, **popen or {}))
        return started[-1]

    yield start
    for runner in started:
        runner.process.kill()
        runner.process.wait()
        sys.stderr.write(runner.log)
