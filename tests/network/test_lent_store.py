"""A borrowed store works wherever calls do: behind NAT and a sealed forwarder, and through a firewall's one port."""

import pytest

from tests.network.namespaces import lab, lan
from tests.support.forwarders import MODULE, clean_environment, new_lab
from tools.netlab_program.shell import run
from tools.netlab_program.topologies import nat
from zmqagents.keys import forwarder_key, make_key

pytestmark = pytest.mark.network

KEY = make_key()
PORT = 7_600  # in a namespace of the test's own


def close_all_ports(net, host, *, but=0):
    rules = (
        "add table inet wall; add chain inet wall input {type filter hook input priority 0;};"
        f" add rule inet wall input iifname eth0 tcp dport != {but} tcp flags == syn drop"
    )
    run(*net.inside(host), "nft", rules)


async def test_borrower_behind_another_router_outlasts_a_killed_lender(launch, tmp_path):
    async with new_lab() as forwarders:
        with lab(nat()) as net:
            address = f"{net.address('out1')}:{PORT}"
            await forwarders.program(
                command=(*net.inside("out1"), *MODULE),
                environment={**clean_environment(), "ZMQAGENTS_CLUSTER_KEY": forwarder_key(KEY, forwarders.name)},
                bind=f"tcp://{address}",
            )
            settings = {"cluster": forwarders.name, "cluster_key": KEY, "broker_url": f"sealed://{address}"}
            lender = {"prefix": net.inside("left1"), "state": f"sqlite:{tmp_path}/lab.db", **settings}
            laptop = await launch("lab_box", prefix=net.inside("right1"), state="cluster", hosts=True, **settings)
            await laptop.report("starting")
            box = await launch("lab_box", **lender)
            await laptop.report("started")
            assert await laptop.ask("count") == 1
            successor = await launch("lab_box", **lender)
            await successor.report("started")
            box.kill()
            assert await laptop.ask("count") == 2
            await successor.tell("block")
            await successor.report("blocking")
            assert await laptop.ask("count") == 3


async def test_one_open_port_of_the_lender_is_enough(launch, tmp_path):
    settings = {"cluster": "lab", "cluster_key": KEY}
    with lan("box", "laptop") as net:
        close_all_ports(net, "box", but=PORT)
        close_all_ports(net, "laptop")
        box = await launch(
            "lab_box", prefix=net.inside("box"), state=f"sqlite:{tmp_path}/lab.db", port=PORT, **settings
        )
        laptop = await launch("lab_box", prefix=net.inside("laptop"), state="cluster", hosts=True, **settings)
        await box.report("started")
        await laptop.report("started")
        assert [await laptop.ask("count"), await box.ask("count")] == [1, 2]
        assert "WARNING" not in laptop.stderr + box.stderr
