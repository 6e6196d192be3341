"""Many processes that start on one core report no death but a real one."""

import os
import signal

import pytest

from tests.network.namespaces import lan
from tests.support.clusters import new_name
from tests.support.timeouts import DEADLINE_S
from zmqagents.keys import make_key

pytestmark = [pytest.mark.network, pytest.mark.soak, pytest.mark.real_start, pytest.mark.timeout(30 * DEADLINE_S)]

SIZE = 48
PATIENCE_S = 8 * DEADLINE_S


async def test_mass_start_ends_without_a_false_death(launch):
    with lan("a") as net:
        crowd = await launch("crowd", prefix=net.inside("a"), size=SIZE, cluster=new_name(), cluster_key=make_key())
        frozen, *_ = await crowd.all_reports("knows all", SIZE, PATIENCE_S)
        os.kill(frozen["pid"], signal.SIGSTOP)
        deaths = await crowd.all_reports("gone", SIZE - 1, PATIENCE_S)
        assert {death["pid"] for death in deaths} == {frozen["pid"]}
