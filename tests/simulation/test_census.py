"""The census in large clusters, and with a host whose event loop is blocked (SPEC.md section 8.6)."""

from itertools import count, islice

import pytest
from msgspec.structs import replace

from tests.simulation import crowd
from tests.simulation.application import READ
from tests.simulation.campaign import explain
from tests.simulation.faults import PROFILES
from tests.simulation.network import Network
from tests.simulation.persistence import PersistentProcess
from tests.simulation.process import Process, converged
from tests.simulation.scale import decoding_once
from tests.simulation.store import SharedStore
from tests.simulation.world import Scenario, World, run_seed
from tests.unit.protocol.builders import reply, request
from zmqagents.protocol import effects as e
from zmqagents.protocol.agents import census, claims
from zmqagents.protocol.agents.census import BUSY_S, FENCED_BUSY_S, MAX_DIALLED, REPORT_WAIT_S, CensusTaker
from zmqagents.protocol.connections.idle import UNUSED_AFTER_S
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.records import CENSUS_REPORTS, IN_MEMORY, HostedType
from zmqagents.runtime.activations.state_manager import FRESH_S

WORKER = HostedType("by_key", 1)
PERSISTED = replace(WORKER, store="the store")


def keys_at(home, number=1):
    keys = (f"worker/{index}" for index in count())
    return list(islice((key for key in keys if home.node.directory.home(key) == home.node_id), number))


def responses(*calls, within_s=1.0):
    calls[0].process.network.run_until(lambda: not any(call.is_open for call in calls), within_s=within_s)
    assert all(isinstance(call.outcomes[0], f.Reply) for call in calls), [call.outcomes for call in calls]
    return [bytes(call.outcomes[0].payload).decode() for call in calls]


def hosts_of(key, processes):
    return [process for process in processes if process.alive and key in process.node.agents.active()]


# -- a hundred hosts -------------------------------------------------------------------------------------------


class Host(crowd.Cell):
    """Hosts ``worker``, and responds to every call at once."""

    def __init__(self, world, name):
        super().__init__(world, name)
        self.outcomes = []
        record = self.node.record
        self.node.publish_record(replace(record, types={"worker": WORKER}, features=record.features | {CENSUS_REPORTS}))

    def call(self, key):
        node = self.node
        frame = request(node.pending.next_id(), key)
        self.do(lambda: node.call(node.directory.home(key), frame, None, None, self.world.now_s))

    def _perform(self, effect):
        if isinstance(effect, e.Incoming):
            self.node.respond(effect.peer, reply(effect.frame.call_id))
        elif isinstance(effect, e.CallEnded):
            self.outcomes.append(effect.outcome)
        else:
            super()._perform(effect)


@pytest.mark.soak
def test_first_calls_in_a_cluster_of_hundred_hosts_dial_only_the_called_hosts():
    with decoding_once():
        world = crowd.World(seed=3)
        hosts = [Host(world, f"node{number}") for number in range(100)]
        for host in hosts:
            host.sight(*world.random.sample(hosts, len(hosts)))
        world.run_until(lambda: all(len(host.node.directory.hosts("worker")) == 100 for host in hosts), "the start")
        connects = sum(host.connects for host in hosts)
        keys = (f"worker/{number}" for number in count())
        for host in hosts:
            for key in islice((key for key in keys if host.node.directory.home(key) != host.node_id), 10):
                host.call(key)
        took_s = world.run_until(lambda: all(len(host.outcomes) == 10 for host in hosts), "the calls")
    assert all(isinstance(outcome, f.Reply) for host in hosts for outcome in host.outcomes)
    assert took_s < 1.0
    assert sum(host.connects for host in hosts) - connects <= 1_000
    assert max(host.open_files for host in hosts) < 170, "a process has 30 more, whatever its connections"


# -- reports ---------------------------------------------------------------------------------------------------


@pytest.fixture
def hosts(monkeypatch):
    """Twelve hosts that have closed their idle connections, and take every census by gossip."""
    monkeypatch.setattr(census, "MAX_DIALLED", 0)
    network = Network()
    hosts = [Process(network, name, hosted={"worker": WORKER}) for name in "abcdefghijkl"]
    for host in hosts[1:]:
        host.sight(hosts[0])
    network.run(2 * UNUSED_AFTER_S + 2)
    assert converged(hosts)
    return hosts


def add_host(hosts, name="new"):
    new = Process(hosts[0].network, name, hosted={"worker": WORKER}, joining=True)
    new.sight(hosts[0])
    new.network.run_until(lambda: new.is_active and converged([new, *(host for host in hosts if host.alive)]))
    return new


def dialled(process):
    peers = process.node._state.peers.values()
    return {peer.label for peer in peers if peer.link.census_frames or peer.link.has_carried_work}


def test_idle_type_causes_no_reports(hosts):
    add_host(hosts).network.run(5.0)
    assert not any(host.node.record.censuses for host in hosts)


def test_one_round_of_reports_serves_all_homes(hosts):
    responses(hosts[3].ask(*keys_at(hosts[3])))
    hosts[3].network.run_until(lambda: converged(hosts))
    versions = [host.node.record.version for host in hosts]
    responses(*(host.ask(*keys_at(host)) for host in hosts), within_s=0.01)
    assert [host.node.record.version for host in hosts] == versions
    assert not any(map(dialled, hosts))


def test_new_home_finds_its_agent_on_another_host_although_the_claim_is_late(hosts):
    keys = [f"worker/{number}" for number in range(60)]
    responses(*(hosts[0].ask(key) for key in keys), within_s=2.0)
    new = add_host(hosts)
    new.node.agents.claims._entries.clear()
    moved = [key for key in keys if new.node.directory.home(key) == new.node_id]
    assert moved
    responses(*(new.ask(key) for key in moved), within_s=2.0)
    assert not new.node.agents.active()
    assert all(len(hosts_of(key, hosts)) == 1 for key in keys)


def test_reports_for_other_hosts_are_not_responses(hosts):
    responses(hosts[3].ask(*keys_at(hosts[3])))
    hosts[5].freeze(20.0)
    new = Process(hosts[0].network, "new", hosted={"worker": WORKER}, joining=True)
    new.sight(hosts[0])
    new.network.run_until(lambda: new.is_active)
    call = new.ask(*keys_at(new))
    new.network.run(10.0)
    assert call.is_open
    responses(call, within_s=20.0)
    assert dialled(new) - {hosts[3].name} == {hosts[5].name}  # the former may have claimed its agent


def set_weight(host, weight):
    """Once all hosts have done so, the type is steady."""
    types = {"worker": replace(WORKER, weight=weight, keeps_agents=True)}
    host.do(lambda: host.node.publish_record(replace(host.node.record, types=types)))


def test_heir_of_a_home_does_not_rely_on_a_report_that_names_only_that_home(hosts):
    holder, heir, home = hosts[:3]
    for host in hosts:
        set_weight(host, int(host is holder) * 2)
    home.network.run_until(lambda: converged(hosts))
    responses(holder.ask("worker/away"), within_s=2.0)
    for host in hosts[3:]:  # so that another round is worthwhile
        host.do(lambda host=host: host.node.publish_record(replace(host.node.record, censuses={})))
    set_weight(heir, 1_000)
    set_weight(home, 1_000_000)
    home.network.run_until(lambda: converged(hosts))
    responses(heir.ask(*keys_at(heir)), within_s=2.0)
    assert holder.node.record.censuses["worker"].homes == home.node_id[-1:]
    holder.freeze(10.0)
    home.kill()
    home.network.run_until(lambda: heir.lost(home))
    heir.ask("worker/away")
    assert hosts_of("worker/away", hosts) == [holder]


def test_reports_from_before_a_withdrawal_are_not_responses_after_it(hosts):
    for host in hosts:
        set_weight(host, 1)
    home = hosts[3]
    home.network.run_until(lambda: converged(hosts))
    responses(*(host.ask(*keys_at(host)) for host in hosts))
    _, key = keys_at(home, 2)
    set_weight(home, 0)
    home.network.run_until(lambda: converged(hosts))
    responses(hosts[0].ask(key), within_s=2.0)
    set_weight(home, 1)
    call = home.ask(key)
    assert len(hosts_of(key, hosts)) == 1
    responses(call, within_s=2.0)
    assert not hosts_of(key, [home])


def test_host_without_reports_is_sent_census_at_once(hosts):
    old, home = hosts[4:6]
    old.do(lambda: old.node.publish_record(replace(old.node.record, features=frozenset())))
    old.network.run_until(lambda: converged(hosts))
    responses(home.ask(*keys_at(home)))
    assert dialled(home) == {old.name}
    assert not old.node.record.censuses


def test_hosts_are_sent_census_when_their_reports_do_not_arrive(hosts):
    for host in hosts:
        host.node.agents.claims.reporter.take = lambda now_s: None
    responses(hosts[3].ask(*keys_at(hosts[3])), within_s=2 * REPORT_WAIT_S + 1.0)
    assert len(dialled(hosts[3])) == len(hosts) - 1


def test_small_cluster_takes_its_census_without_reports(hosts, monkeypatch):
    monkeypatch.setattr(census, "MAX_DIALLED", MAX_DIALLED)
    responses(hosts[3].ask(*keys_at(hosts[3])), within_s=0.2)
    assert not any(host.node.record.censuses for host in hosts)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 20))])
@pytest.mark.parametrize("profile", ["gentle", "moves", "all"])
def test_invariants_hold_when_every_census_uses_reports(profile, seed, monkeypatch):
    monkeypatch.setattr(CensusTaker, "_needs_many_dials", lambda _, nodes: bool(nodes))
    report = run_seed(Scenario(seed=seed, nodes=5, seconds=8.0, faults=PROFILES[profile]))
    assert report.violation is None, explain(report)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 20))])
@pytest.mark.parametrize(("profile", "uses_reports"), [("moves", False), ("moves", True), ("all", False)])
def test_invariants_hold_when_responses_last(profile, uses_reports, seed, monkeypatch):
    monkeypatch.setattr(World, "keeps_agents", True)
    monkeypatch.setattr(CensusTaker, "_needs_many_dials", lambda _, nodes: uses_reports and bool(nodes))
    report = run_seed(Scenario(seed=seed, nodes=5, seconds=8.0, faults=PROFILES[profile]))
    assert report.violation is None, explain(report)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 20))])
def test_no_confirmed_change_is_lost_when_censuses_skip_busy_hosts(seed, monkeypatch):
    monkeypatch.setattr(census, "FENCED_BUSY_S", 2 * FRESH_S)
    for module in (census, claims):
        monkeypatch.setattr(module, "fencing_store", lambda hosted: "the store")
    report = run_seed(Scenario(seed=seed, nodes=4, seconds=8.0, faults=PROFILES["kept-all"]))
    assert report.violation is None, explain(report)


# -- a blocked host --------------------------------------------------------------------------------------------


def blocked_and_new(hosted, names=("blocked", "new"), *, blocked_s=1_000.0, new_hosted=None):
    """A host that has an agent and blocks; then its caller, and a second host, which is that agent's home now."""
    store = SharedStore(Network(1))
    network = store.network
    blocked = PersistentProcess(store, network, names[0], hosted={"worker": hosted})
    caller = Process(network, "caller")
    caller.sight(blocked)
    network.run_until(lambda: converged([blocked, caller]))
    responses(*(caller.ask(f"worker/{number}", "call") for number in range(10)))
    blocked.freeze(blocked_s)
    new = PersistentProcess(store, network, names[1], hosted={"worker": new_hosted or hosted}, joining=True)
    new.sight(caller)
    network.run_until(lambda: new.is_active and new.knows(blocked))
    [key] = keys_at(new)
    assert hosts_of(key, [blocked])
    return blocked, caller, new, key


def test_persisted_agents_run_beside_a_blocked_host_after_one_brief_wait():
    _, _, new, key = blocked_and_new(PERSISTED)
    call = new.ask(key, "call")
    new.network.run(FENCED_BUSY_S - 0.5)
    assert call.is_open
    assert responses(call, within_s=1.5) == ["new 1"]
    responses(*(new.ask(key, "call") for key in keys_at(new, 20)))


@pytest.mark.parametrize(
    ("blocked", "new"),
    [
        (WORKER, WORKER),
        (WORKER, PERSISTED),
        (replace(WORKER, store=IN_MEMORY), replace(WORKER, store=IN_MEMORY)),
        (replace(PERSISTED, write_behind=True), PERSISTED),
        (PERSISTED, replace(PERSISTED, write_behind=True)),
    ],
)
def test_census_keeps_waiting_for_a_blocked_host_that_may_have_unpersisted_state(blocked, new):
    _, _, home, key = blocked_and_new(blocked, new_hosted=new)
    call = home.ask(key, "call")
    home.network.run(BUSY_S - 1.0)
    assert call.is_open


def test_persisted_agents_run_beside_a_blocked_peer_whose_record_is_unknown():
    store = SharedStore(Network(1))
    blocked = PersistentProcess(store, store.network, "blocked", hosted={"worker": PERSISTED})
    blocked.freeze(1_000.0)
    new = PersistentProcess(store, store.network, "new", hosted={"worker": PERSISTED, "other": WORKER}, joining=True)
    new.sight(blocked)
    store.network.run_until(lambda: new.is_active)
    unpersisted = new.ask("other/a", "call")
    assert responses(new.ask("worker/a", "call"), within_s=FENCED_BUSY_S + 1.0) == ["new 0"]
    store.network.run(30.0)
    assert unpersisted.is_open


def test_home_that_was_blocked_itself_does_not_blame_the_other_hosts():
    blocked, _, new, key = blocked_and_new(PERSISTED, blocked_s=20.0)
    call = new.ask(key, "call")
    new.freeze(21.0)
    assert responses(call, within_s=25.0) == [f"{blocked.name} 1"]


@pytest.mark.parametrize("names", [("a", "b"), ("b", "a")], ids=["lower id", "higher id"])
def test_host_that_wakes_up_loses_no_change_and_leaves_one_activation(names):
    blocked, caller, new, key = blocked_and_new(PERSISTED, names, blocked_s=20.0)
    queued = caller.ask(key, "call")  # goes to the location that the caller has cached
    assert responses(new.ask(key, "call"), within_s=FENCED_BUSY_S + 1.0) == [f"{new.name} 1"]
    assert responses(new.ask(key, "call")) == [f"{new.name} 2"]
    [late] = responses(queued, within_s=20.0)
    assert late.endswith(" 3")
    new.network.run(2.0)
    assert len(hosts_of(key, [blocked, new])) <= 1  # an activation whose instance was fenced off is retired
    assert {text.split()[1] for text in responses(*(one.ask(key, READ) for one in (blocked, caller, new)))} == {"4"}
    assert len(hosts_of(key, [blocked, new])) == 1


def test_surviving_activation_reloads_what_the_woken_host_has_written():
    blocked, caller, new, key = blocked_and_new(PERSISTED, ("b", "a"), blocked_s=20.0)
    queued = caller.ask(key, "call")
    responses(new.ask(key, "call"), within_s=FENCED_BUSY_S + 1.0)
    while blocked.is_held_up:  # the store confirms this activation until just before the other host resumes
        responses(new.ask(key, "call"))
        new.network.run(0.3)
    [late] = responses(queued)
    assert responses(new.ask(key, READ)) == [f"{new.name} {int(late.split()[1]) + 1}"]
