"""Each link is judged by its silence and its own handshake, with no setting (SPEC.md section 6.4)."""

import pytest

from tests.simulation.routes import ROUTES, Site, deaths, failures
from tests.support.effort import soak

MOBILE_S = 0.42
LAN_KNOWN_S = 5.0
DISTANT_KNOWN_S = 15.0
PHASES_S = [0.0, 0.25, 0.5]
"""Where a fault begins between two PINGs."""

pytestmark = pytest.mark.parametrize("route", ROUTES)
alone_or_not = pytest.mark.parametrize("servers", [1, 3])


def with_laptop(route, *, round_trip_s=0.0, loss=0.0, **named):
    site = Site(route, **named)
    site.network.move_away("laptop", round_trip_s)
    site.network.lose_packets("laptop", loss)
    laptop = site.add("laptop")
    site.settle()
    return site, laptop


def keep_calling(site, laptop, seconds):
    """Call in both directions twice a second. Each call runs for 3 s."""
    server, calls = site.servers[0], []
    server.handler_s = laptop.handler_s = 3.0
    for _ in range(2 * seconds):
        assert not deaths(site.members)
        calls += [server.call(laptop), laptop.call(server)]
        site.network.run(0.5)
    return calls


def start_long_calls(site, laptop):
    """Call in both directions. While the handlers run, little but PINGs crosses the link."""
    server = site.servers[0]
    server.handler_s = laptop.handler_s = 15.0
    calls = [server.call(laptop), laptop.call(server)]
    site.network.run(1.0)
    return calls


def assert_no_harm(site, calls):
    site.network.run_until(lambda: all(call.outcomes for call in calls), within_s=30)
    assert (failures(calls), deaths(site.members)) == ([], [])


def freeze(process):
    process.suspend(60)


def vanish(process):
    process.network.pause(process.place, 60)


either_silence = pytest.mark.parametrize("silence", [freeze, vanish])


def assert_noticed(site, victim, *, within_s):
    site.network.run_until(lambda: all(server.lost(victim) for server in site.servers), within_s=within_s)


@alone_or_not
@pytest.mark.parametrize("seed", [0, *soak(*range(1, 20))])
def test_no_call_fails_on_a_mobile_link_with_loss_and_pauses(route, servers, seed):
    site, laptop = with_laptop(route, round_trip_s=MOBILE_S, loss=0.05, servers=servers, seed=seed)
    calls = []
    for _ in range(6):
        site.network.pause("laptop", 2.0)
        calls += keep_calling(site, laptop, 10)
    assert_no_harm(site, calls)


def test_no_call_fails_when_a_lan_pauses(route):
    site, laptop = with_laptop(route)
    calls = start_long_calls(site, laptop)
    for _ in range(3):
        site.network.pause("laptop", 2.5)
        site.network.run(4.0)
    assert_no_harm(site, calls)
    assert site.network.timeouts == 0


@pytest.mark.parametrize("round_trip_s", [0.002, 0.06, MOBILE_S])
def test_no_call_fails_when_the_round_trip_rises_to_a_second(route, round_trip_s):
    site, laptop = with_laptop(route, round_trip_s=round_trip_s)
    calls = start_long_calls(site, laptop)
    site.network.move_away("laptop", 1.0)
    assert_no_harm(site, calls)
    assert site.network.timeouts == 0


def test_distant_member_gets_time_to_reconnect(route):
    site, laptop = with_laptop(route, round_trip_s=MOBILE_S)
    calls = keep_calling(site, laptop, 1)
    site.network.pause("laptop", 5.0)
    assert_no_harm(site, calls + keep_calling(site, laptop, 10))
    assert site.network.timeouts


@either_silence
@alone_or_not
@pytest.mark.parametrize("phase_s", PHASES_S)
def test_silent_member_on_a_lan_is_noticed_within_5_s(route, silence, servers, phase_s):
    site, laptop = with_laptop(route, servers=servers)
    site.network.run(phase_s)
    silence(laptop)
    assert_noticed(site, laptop, within_s=LAN_KNOWN_S)


@either_silence
@pytest.mark.parametrize("busy", ["laptop", "server"])
def test_handshake_that_a_busy_program_has_delayed_grants_no_time(route, silence, busy):
    site = Site(route)
    laptop = site.add("laptop")
    for program in [laptop] if busy == "laptop" else filter(None, [*site.servers, site.forwarder]):
        program.hold_gil(3)
    site.settle()
    silence(laptop)
    assert_noticed(site, laptop, within_s=LAN_KNOWN_S)


@either_silence
@alone_or_not
def test_distant_third_member_grants_no_time(route, silence, servers):
    site, _ = with_laptop(route, round_trip_s=MOBILE_S, servers=servers)
    neighbour = site.add("neighbour")
    site.settle()
    silence(neighbour)
    assert_noticed(site, neighbour, within_s=LAN_KNOWN_S)


@either_silence
@alone_or_not
def test_silent_member_on_a_mobile_link_is_noticed_within_15_s(route, silence, servers):
    site, laptop = with_laptop(route, round_trip_s=MOBILE_S, servers=servers)
    silence(laptop)
    assert_noticed(site, laptop, within_s=DISTANT_KNOWN_S)


@pytest.mark.parametrize("round_trip_s", [0.0, MOBILE_S])
def test_killed_member_is_noticed_at_once_where_a_dial_is_refused(route, round_trip_s):
    site, laptop = with_laptop(route, round_trip_s=round_trip_s, servers=3)
    laptop.kill()
    undialled_s = DISTANT_KNOWN_S if round_trip_s else 3.0
    assert_noticed(site, laptop, within_s=1.0 if route == "direct" else undialled_s)


@alone_or_not
@pytest.mark.parametrize("round_trip_s", [0.0, MOBILE_S])
@pytest.mark.parametrize("asleep_s", [2.0, 3.8, 30.0])
def test_process_that_resumes_accuses_nobody(route, servers, round_trip_s, asleep_s):
    site, laptop = with_laptop(route, round_trip_s=round_trip_s, servers=servers)
    laptop.suspend(asleep_s)
    site.network.run(asleep_s)
    site.settle()
    assert deaths([laptop]) == []


@pytest.mark.parametrize("is_idle", [False, True])
def test_link_that_has_turned_slow_gets_time_to_reconnect(route, is_idle):
    site, laptop = with_laptop(route)
    site.network.move_away("laptop", MOBILE_S)
    if is_idle:
        site.network.pause("laptop", 2.0)  # a late heartbeat is the only sign
        site.network.run(10)
    calls = [] if is_idle else keep_calling(site, laptop, 8)
    site.network.pause("laptop", 5.0)
    assert_no_harm(site, calls + keep_calling(site, laptop, 15))


@either_silence
@pytest.mark.parametrize("busy", ["laptop", "server"])
def test_handlers_that_block_grant_no_time(route, silence, busy):
    site, laptop = with_laptop(route)
    for _ in range(20):
        site.servers[0].call(laptop)
        (laptop if busy == "laptop" else site.servers[0]).freeze(0.9)
        site.network.run(0.901)
    silence(laptop)
    assert_noticed(site, laptop, within_s=LAN_KNOWN_S)
