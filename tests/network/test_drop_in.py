"""The host and workers of ``zmqagents.drop_in`` on several machines, with a key."""

from itertools import permutations

import pytest

from tests.network.namespaces import lab
from tests.support.clusters import new_name
from tools.netlab_program.topologies import flat, nat
from zmqagents.keys import forwarder_key, make_key

pytestmark = pytest.mark.network

PORT = 50_051


@pytest.mark.parametrize(
    ("topology", "host_machine", "wildcard", "machines", "scheme"),
    [
        pytest.param(flat(("a", "b", "c")), "a", "[::]", ("a", "b", "c"), "", id="lan"),
        pytest.param(nat(), "out1", "0.0.0.0", ("left1", "right1"), "", id="two nats"),
        pytest.param(nat(), "out1", "0.0.0.0", ("left1", "right1"), "sealed://", id="two nats, sealed"),
    ],
)
async def test_first_event_and_all_calls_arrive(launch, topology, host_machine, wildcard, machines, scheme):
    cluster, cluster_key = new_name(), make_key()
    host_key = forwarder_key(cluster_key, cluster) if scheme else cluster_key
    with lab(topology) as net:

        async def start(machine, address, key, **settings):
            environment = {"ZMQAGENTS_CLUSTER": cluster, "ZMQAGENTS_CLUSTER_KEY": key}
            prefix = net.inside(machine)
            program = await launch("drop_in", prefix=prefix, address=address, environment=environment, **settings)
            await program.report("ready")
            return program

        await start(host_machine, f"{wildcard}:{PORT}", host_key)
        workers = {}
        for machine in machines:
            host = "localhost" if machine == host_machine else net.address(host_machine)
            workers[machine] = await start(machine, f"{scheme}{host}:{PORT}", cluster_key, name=machine)

        await workers[machines[0]].ask("publish", text="tea")
        for worker in workers.values():
            assert (await worker.report("news"))["value"] == "tea"
        for caller, callee in permutations(machines, 2):
            assert await workers[caller].ask("call", type=callee) == f"{callee}: {caller}"
        assert [worker.stderr for worker in workers.values()] == [""] * len(workers)


@pytest.mark.parametrize(
    ("topology", "machines"),
    [
        pytest.param(flat(("a", "b", "c")), ("a", "b", "c"), id="lan", marks=pytest.mark.soak),
        pytest.param(nat(), ("out1", "left1", "right1"), id="two nats"),
    ],
)
async def test_event_of_a_new_worker_waits_for_a_blocked_subscriber(launch, topology, machines):
    environment = {"ZMQAGENTS_CLUSTER": new_name(), "ZMQAGENTS_CLUSTER_KEY": make_key()}
    with lab(topology) as net:
        address = f"ipv4:{net.address(machines[0])}:{PORT}"

        async def start(machine, **settings):
            prefix = net.inside(machine)
            program = await launch("drop_in", prefix=prefix, address=address, environment=environment, **settings)
            await program.report("ready")
            return program

        await start(machines[0])
        blocked = await start(machines[1], name="blocked")
        await blocked.ask("prompt")
        late = await start(machines[2], name="late")
        await late.ask("publish", text="tea")
        await blocked.tell("continue")
        assert (await blocked.report("news"))["value"] == "tea"
