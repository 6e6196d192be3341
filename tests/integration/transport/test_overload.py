"""Calls on real sockets outlast the renewal of their connections after an overload."""

import asyncio
import logging

import pytest

from tests.support.agents import Counter, agent
from tests.support.clusters import node_of, within
from tests.support.forwarders import new_lab
from tests.support.messages import Number
from zmqagents.driver import Driver
from zmqagents.keys import make_key
from zmqagents.protocol.liveness import overload

pytestmark = [pytest.mark.integration, pytest.mark.slow]


async def test_each_call_runs_once_while_connections_are_renewed(cluster, monkeypatch, caplog):
    def start_overloaded(driver, application, attach=Driver.attach):
        attach(driver, application)
        driver.on_starved(1)
        for number in range(overload.SLOW_ENDPOINTS):
            driver.on_slow_handshake(f"tcp://slow:{number}")

    caplog.set_level(logging.INFO, "zmqagents")
    monkeypatch.setattr(Driver, "attach", start_overloaded)
    monkeypatch.setattr(overload, "CALM_S", 2.0)
    monkeypatch.setattr(overload, "RECOVERY_S", 1.0)
    monkeypatch.setattr(overload, "WINDOW_S", 1.0)
    key = make_key()
    async with new_lab() as lab:
        forwarder = await lab.forwarder(cluster=cluster.name, cluster_key=key)
        settings = {"cluster_key": key, "broker_url": forwarder.endpoints[0]}
        await cluster.host(Counter, **settings)
        caller = await cluster.host(**settings)
        totals = []
        while not totals or node_of(caller)._state.patience > 1:
            calls = [caller.send_message(Number(1), agent("counter")) for _ in range(10)]
            totals += await within(asyncio.gather(*calls))
    assert totals == [Number(total) for total in range(1, len(totals) + 1)]
    losses = [record for record in caplog.records if "is not used" in record.getMessage()]
    assert {record.levelname for record in losses if "renewed" in record.getMessage()} == {"INFO"}
    assert caplog.text.count("The cluster is overloaded") == 2
