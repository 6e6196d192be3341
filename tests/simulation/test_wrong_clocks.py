"""A member whose seals are all stale is out of reach, so no call waits for it (SPEC.md section 12.7)."""

import pytest

from tests.simulation.forwarded_quiet import ForwardedQuietMember
from tests.simulation.forwarders import Forwarder
from tests.simulation.network import Network
from tests.simulation.process import Process, converged
from tests.simulation.routes import deaths, seal
from zmqagents.protocol.wire.frames import Reply

ENDED_WITHIN_S = 15.0
BACK_WITHIN_S = 30.0
AGENTS = [f"worker/{number}" for number in range(12)]

either_way = pytest.mark.parametrize("offset_s", [400.0, -400.0], ids=["ahead", "behind"])


def behind_sealed_forwarder(*apart):
    """Return a forwarder and three workers. The pairs in ``apart`` can't dial each other."""
    network = Network()
    seal(network)
    forwarder = Forwarder(network, "forwarder")
    for one, other in apart:
        network.part(one, other, refuses=False)
    workers = [Process(network, name, types=["worker"]) for name in "abc"]
    for worker in workers:
        worker.attach(forwarder)
    network.run_until(lambda: converged(workers))
    network.run(10)
    return forwarder, workers


def outcomes_of(callers, agents, *, within_s=ENDED_WITHIN_S):
    calls = [caller.ask(agent) for caller in callers for agent in agents]
    callers[0].network.run_until(lambda: not any(call.is_open for call in calls), within_s=within_s)
    return [call.outcomes[0] for call in calls]


def are_responses(outcomes):
    return all(isinstance(outcome, Reply) for outcome in outcomes)


def assert_return_when_set_right(member, workers, agents):
    member.clock.wall_offset_s = 0.0
    member.network.run_until(lambda: converged({member, *workers}), within_s=BACK_WITHIN_S)
    member.network.run(5)
    assert are_responses(outcomes_of(workers, agents))


@either_way
@pytest.mark.parametrize("are_active", [False, True], ids=["first calls", "active agents"])
def test_others_go_on_without_a_member_whose_clock_goes_wrong(offset_s, are_active):
    _, workers = behind_sealed_forwarder("ab", "ac", "bc")
    a, b, c = workers
    assert are_responses(outcomes_of(workers, AGENTS * are_active))
    c.clock.wall_offset_s = offset_s
    outcomes_of(workers, AGENTS)
    a.network.run_until(lambda: converged([a, b]) and converged([c]))
    assert are_responses(outcomes_of([a, b], AGENTS))
    assert {victim for _, victim in deaths([a, b])} == {"c"}
    assert_return_when_set_right(c, workers, AGENTS)


@either_way
def test_member_with_a_direct_path_vouches_for_it_and_no_call_hangs(offset_s):
    _, workers = behind_sealed_forwarder("ab", "ac")
    _, b, c = workers
    c.clock.wall_offset_s = offset_s
    outcomes_of(workers, AGENTS, within_s=c.node._state.limits.reach_wait_s + ENDED_WITHIN_S)
    assert are_responses(outcomes_of([b], AGENTS))
    assert deaths([b]) == []
    assert_return_when_set_right(c, workers, AGENTS)


@either_way
def test_clock_that_is_wrong_for_a_moment_fails_no_call(offset_s):
    _, workers = behind_sealed_forwarder("ab", "ac", "bc")
    clock = workers[-1].clock
    clock.wall_offset_s = offset_s
    workers[0].network.after(1.5, lambda: setattr(clock, "wall_offset_s", 0.0))
    assert are_responses(outcomes_of(workers, AGENTS))
    assert deaths(workers) == []


@either_way
def test_others_go_on_without_a_quiet_member_whose_clock_goes_wrong(offset_s):
    forwarder, workers = behind_sealed_forwarder("ab", "ac", "bc")
    network, quiet = forwarder.network, ForwardedQuietMember(forwarder, "q")
    network.run_until(lambda: converged([*workers, quiet]))
    network.run(10)
    assert are_responses(outcomes_of(workers, ["clerk/1"]))
    quiet.clock.wall_offset_s = offset_s
    own = quiet.ask("worker/1")
    outcomes_of(workers, ["clerk/1", "clerk/2"])
    network.run_until(lambda: converged(workers))
    assert_return_when_set_right(quiet, workers, ["clerk/1"])
    assert own.outcome is not None
