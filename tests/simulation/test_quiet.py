"""What full members do with a quiet one (SPEC.md section 13)."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tests.simulation.network import Network
from tests.simulation.process import Process, converged, start
from tests.simulation.quiet import QuietMember
from tests.unit.protocol.builders import node_id
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.codec import Delta, decode_envelope
from zmqagents.protocol.wire.records import Phase, encode_record

DEATH_KNOWN_S = 5.0

either_way = pytest.mark.parametrize("listens", [True, False], ids=["can be dialled", "can't be dialled"])


def join(network: Network, *, listens: bool, name: str = "q") -> QuietMember:
    """A quiet member whose seed is ``a``."""
    return QuietMember(network, name, name, node_id(name), ["a"], listens=listens)


def meet(network: Network, *, listens: bool) -> tuple[list[Process], QuietMember]:
    """Three full members and a quiet one, that know each other."""
    processes = start(network, *"abc")
    quiet = join(network, listens=listens)
    network.run_until(lambda: quiet.record.phase is Phase.ACTIVE and converged([*processes, quiet]), within_s=1.0)
    return processes, quiet


@either_way
def test_quiet_member_is_called_by_everybody_and_calls_everybody(listens: bool) -> None:
    network = Network()
    processes, quiet = meet(network, listens=listens)
    calls = [process.ask(f"clerk/{process.name}") for process in processes]
    own = [quiet.ask(f"worker/{number}") for number in range(9)]
    network.run_until(lambda: not any(call.is_open for call in calls) and all(call.outcome for call in own))
    assert all(isinstance(call.outcomes[0], f.Reply) for call in calls)
    assert all(isinstance(call.outcome, f.Reply) for call in own)


@either_way
@pytest.mark.parametrize("rest_s", [0.0, 10.0])
def test_quiet_member_that_was_killed_is_declared_dead_by_all(listens: bool, rest_s: float) -> None:
    network = Network()
    processes, quiet = meet(network, listens=listens)
    network.run(rest_s)
    quiet.kill()
    network.run_until(lambda: converged(processes), within_s=DEATH_KNOWN_S)


@either_way
def test_quiet_member_that_died_with_its_only_connected_peer_is_declared_dead(listens: bool) -> None:
    network = Network()
    processes, quiet = meet(network, listens=listens)
    quiet.kill()
    processes[0].kill()
    network.run_until(lambda: converged(processes), within_s=2 * DEATH_KNOWN_S)


@either_way
def test_quiet_member_that_leaves_is_gone_at_once(listens: bool) -> None:
    network = Network()
    processes, quiet = meet(network, listens=listens)
    quiet.do(quiet.leave)
    network.run_until(lambda: all(process.node.membership.live_count == 3 for process in processes), within_s=0.5)


@either_way
def test_idle_quiet_member_is_never_asked_to_probe_or_declared_dead(
    listens: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    network = Network()
    processes, quiet = meet(network, listens=listens)
    asked: list[object] = []
    receive = quiet.receive

    def listen(path: int | bytes, parts: list[f.Part]) -> None:
        asked.extend(frame for frame in decode_envelope(parts).frames if isinstance(frame, f.Probe))
        receive(path, parts)

    monkeypatch.setattr(quiet, "receive", listen)
    version = quiet.record.version
    network.run(30.0)
    network.wall("a", "b")  # now they ask others about each other
    network.run(30.0)
    assert asked == []
    assert quiet.record.version == version, "it had no death to refute"
    assert converged([*processes, quiet])


def test_newcomer_waits_for_no_quiet_member() -> None:
    network = Network()
    processes, quiet = meet(network, listens=True)
    quiet.freeze(60.0)
    newcomer = Process(network, "n", joining=True)
    newcomer.sight(*processes)
    newcomer.do(lambda: newcomer.node.peer_discovered((quiet.endpoint,), quiet.node_id, newcomer.now_s))
    network.run_until(lambda: newcomer.is_active, within_s=1.0)


def test_quiet_member_of_another_version_is_not_greeted_every_second() -> None:
    network = Network()
    [a] = start(network, "a")
    other = Process(network, "q", protocol=(0, 0))
    record = encode_record(replace(other.node.record, quiet=1))
    a.do(lambda: a.node._sync.delta(Delta(node_id("b"), [record]), a.now_s))  # b speaks both versions
    network.run(30.0)
    assert 0 < len(a.refusals) < 5


def test_newcomer_whose_only_seed_is_a_quiet_member_knows_all_before_it_is_active() -> None:
    network = Network()
    processes, quiet = meet(network, listens=True)
    newcomer = Process(network, "n", joining=True)
    newcomer.seed(quiet.place)
    network.run_until(lambda: newcomer.is_active, within_s=1.0)
    assert newcomer.members == {"a", "b", "c", "q", "n"}
    network.run_until(lambda: converged([*processes, newcomer, quiet]), within_s=2.0)


def test_record_change_reaches_nodes_without_a_link_to_the_quiet_member() -> None:
    network = Network()
    processes, quiet = meet(network, listens=True)
    for process in processes[1:]:
        network.cut(quiet.name, process.name)
    quiet.do(lambda: quiet.serve("painter"))
    network.run_until(lambda: all(process.knows(quiet) for process in processes), within_s=0.1)  # type: ignore[arg-type]
