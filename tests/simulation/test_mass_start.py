"""Members that start together on a busy machine build their mesh at its pace, and nobody dies (SPEC.md section 6.4)."""

from functools import partial

import pytest

from tests.simulation.network import Network
from tests.simulation.process import Process, converged
from tests.simulation.routes import deaths

STARTED_WITHIN_S = 3.0
MESH_WITHIN_S = 60.0

SIZES = [
    pytest.param(16, 0.3, marks=pytest.mark.slow),
    pytest.param(40, 2, marks=pytest.mark.soak),
    pytest.param(30, 1, marks=pytest.mark.soak),
]


def start_together(network, count, discovery, *, reachable):
    """Start the members. Only the first ``reachable`` can be dialled: each of the others has its own NAT router."""
    names, members = [f"host-{number}-a" for number in range(count)], []
    network.firewall(*(f"{kind}://{name}" for name in names[reachable:] for kind in ("data", "gossip")))

    def start():
        new = Process(network, names[len(members)], types=["worker"], joining=True)
        if discovery == "mdns":
            new.sight(*members)
            for member in members:
                member.do(partial(member.sight, new))
        elif members:
            new.seed(names[0])
        members.append(new)

    start()
    for _ in range(count - 1):
        network.after(network.random.uniform(0, STARTED_WITHIN_S), start)
    network.run(STARTED_WITHIN_S)
    return members


def has_mesh(members, reachable):
    """Whether all are active, and connected with each PUB that they want and can dial."""
    ids = {member.node_id for member in members[:reachable]}
    gossips = [member.node._dialling.gossip for member in members]
    return (
        all(member.is_active for member in members)
        and converged(members)
        and not any(gossip.queued for gossip in gossips)
        and all(gossip.is_up(node_id) for gossip in gossips for node_id in ids.intersection(gossip.wanted))
    )


def assert_mesh_is_built_and_nobody_dies(count, cores, discovery, *, reachable, seed=0):
    network = Network(seed)
    network.share_cores(cores)
    members = start_together(network, count, discovery, reachable=reachable)
    end_s = network.now_s + MESH_WITHIN_S
    while not has_mesh(members, reachable):
        network.run(0.5)
        assert deaths(members) == []
        assert network.now_s < end_s, "the mesh is incomplete"
    network.run(6.0)
    assert deaths(members) == []


@pytest.mark.parametrize("discovery", ["seed", "mdns"])
@pytest.mark.parametrize(("count", "cores"), SIZES)
def test_mass_start_has_no_false_death(count, cores, discovery):
    assert_mesh_is_built_and_nobody_dies(count, cores, discovery, reachable=count)


@pytest.mark.slow
def test_slow_handshakes_are_not_taken_for_nat():
    """Or each member that is sought would dial all others at once."""
    network = Network()
    network.share_cores(0.5)
    members = start_together(network, 20, "seed", reachable=20)
    network.run(5.0)
    assert (network.timeouts, deaths(members)) == (0, [])
    assert network.slow_handshakes


@pytest.mark.parametrize(("count", "cores"), [(12, 1), *SIZES[1:]])
def test_dials_to_members_behind_nat_do_not_hold_up_the_mesh(count, cores):
    assert_mesh_is_built_and_nobody_dies(count, cores, "seed", reachable=count // 4)
