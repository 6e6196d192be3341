"""Hosts leave in any order while their handlers still need agents: each agent has a single activation."""

from __future__ import annotations

from random import Random

import pytest

from tests.unit.protocol.agents.wiring import Site, Wiring, active_at
from zmqagents.protocol.wire.records import Phase

KEYS = [f"worker/{number}" for number in range(4)]
MESSAGES = 12


def deliver_some(wiring: Wiring, random: Random) -> None:
    """Some of what is on the way arrives, in any order that links and gossip allow."""
    for _ in range(random.randrange(6)):
        news, wires = wiring.ready(wiring.news), wiring.ready(wiring.wires)
        if news and random.random() < len(news) / (len(news) + len(wires)):
            wiring.deliver_news(random.choice(news))
        elif wires:
            wiring.deliver(random.choice(wires))


def send(site: Site, text: str, random: Random) -> str:
    """Call an agent, or publish an event to it; returns which."""
    key = random.choice(KEYS)
    if random.random() < 0.5:
        site.call(key, text)
    else:
        site.publish(text, key)
    return key


@pytest.mark.parametrize("seed", range(30))
def test_activations_of_hosts_that_leave_together_are_known_to_the_next_host(seed: int) -> None:
    random, wiring = Random(seed), Wiring()
    hosts = [wiring.join(name, ["worker"]) for name in (1, 2, 3)]
    sent: dict[str, list[str]] = {key: [] for key in KEYS}
    leave_after = sorted(random.randrange(MESSAGES) for _ in hosts)
    for number in range(MESSAGES):
        text = f"m{number:02}"
        sent[send(random.choice(hosts), text, random)].append(text)
        for host in [host for host, after in zip(hosts, leave_after, strict=True) if after == number]:
            host.become(Phase.LEAVING)
        deliver_some(wiring, random)
    wiring.pass_time(3.0)
    assert all(len(active_at(wiring, key)) <= 1 for key in KEYS)
    heir = wiring.join(4, ["worker"])
    wiring.pass_time(3.0)
    assert {key: sorted(agent.seen) for key, agent in heir.agents.items()} == {
        key: all_ for key, all_ in sent.items() if all_
    }
