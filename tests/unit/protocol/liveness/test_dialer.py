"""Which endpoint is dialled next, and when a target counts as refused."""

from __future__ import annotations

import pytest

from zmqagents.protocol.liveness.dial import MAX_DOUBLINGS, REFUSALS_EACH, TRY_S, Dial

NOW_S = 10.0


def make_dial(count: int) -> Dial:
    return Dial(tuple("abcdefghijkl"[:count]), NOW_S)


def test_dial_starts_with_the_best_endpoint() -> None:
    assert make_dial(3).endpoint == "a"


def test_single_endpoint_is_kept_and_refused_at_once() -> None:
    dial = make_dial(1)
    assert not dial.record_refusal()
    assert (dial.endpoint, dial.refused) == ("a", True)


def test_refused_endpoint_falls_back_to_the_next_until_all_were_refused() -> None:
    dial = make_dial(3)
    assert [(dial.record_refusal(), dial.endpoint, dial.refused) for _ in range(3)] == [
        (True, "b", False),
        (True, "c", False),
        (False, "c", True),
    ]


def test_endpoint_is_left_after_several_refusals_once_all_were_refused() -> None:
    dial = make_dial(2)
    turns = [dial.record_refusal() for _ in range(4 * REFUSALS_EACH)]
    assert turns.count(True) == 1 + 4
    assert dial.refused


def test_success_forgets_refusals() -> None:
    dial = make_dial(2)
    dial.record_refusal()
    dial.record_refusal()
    dial.succeeded(0.0)
    assert (dial.up, dial.refused) == (True, False)


def test_endpoint_that_had_been_connected_is_refused_for_all_of_them() -> None:
    dial = make_dial(3)
    dial.record_refusal()
    dial.succeeded(0.0)
    dial.lost(NOW_S + 1)
    dial.record_refusal()
    assert dial.refused


def test_success_proves_the_endpoint_that_was_connected_and_no_other() -> None:
    dial = make_dial(12)
    dial.succeeded(0.0)
    while not dial.record_refusal():
        assert dial.refused
    assert (dial.endpoint, dial.proven) == ("b", False)


def test_dial_is_down_since_its_connection_was_lost() -> None:
    dial = make_dial(1)
    dial.succeeded(0.0)
    dial.lost(NOW_S + 5)
    dial.lost(NOW_S + 9)
    assert (dial.up, dial.since_s) == (False, NOW_S + 5)


def test_restarted_dial_is_down_since_then_and_needs_a_fresh_refusal() -> None:
    dial = make_dial(2)
    dial.succeeded(0.0)
    dial.lost(NOW_S + 1)
    dial.record_refusal()
    dial.restart(NOW_S + 5)
    assert (dial.since_s, dial.refused) == (NOW_S + 5, False)
    dial.record_refusal()
    assert dial.refused


def test_dial_has_been_complete_once_it_was_connected_at_any_endpoint() -> None:
    dial = make_dial(2)
    assert not dial.complete
    dial.succeeded(0.0)
    for _ in range(REFUSALS_EACH):
        dial.record_refusal()
    assert (dial.proven, dial.complete) == (False, True)


def test_silent_endpoint_is_overdue_after_a_while_and_later_in_each_round() -> None:
    dial = make_dial(2)
    now_s = NOW_S
    waits_s = []
    for _ in range(2 * (MAX_DOUBLINGS + 2)):
        wait_s = TRY_S
        while not dial.is_overdue(now_s + wait_s):
            wait_s *= 2
        waits_s.append(wait_s / TRY_S)
        now_s += wait_s
        dial.move(now_s)
    assert waits_s == [1, 1, 2, 2, 4, 4, 4, 4]
    assert not dial.refused


def test_only_endpoint_is_never_overdue() -> None:
    assert not make_dial(1).is_overdue(NOW_S + 1_000)


def test_endpoint_gets_more_time_on_a_slow_link() -> None:
    assert not make_dial(2).is_overdue(NOW_S + 3 * TRY_S, stretch=4)
    assert make_dial(2).is_overdue(NOW_S + 4 * TRY_S, stretch=4)


def test_connected_endpoint_is_overdue_only_if_the_target_must_still_respond() -> None:
    dial = make_dial(2)
    dial.succeeded(0.0)
    assert not dial.is_overdue(NOW_S + 1_000)
    assert dial.is_overdue(NOW_S + 3, silent_after_s=3)
    dial.meets()
    assert not dial.is_overdue(NOW_S + 1_000, silent_after_s=3)


def test_reaching_the_target_resets_the_backoff() -> None:
    dial = make_dial(2)
    for _ in range(8):
        dial.move(NOW_S)
    dial.succeeded(0.0)
    dial.meets()
    dial.lost(NOW_S)
    assert dial.is_overdue(NOW_S + TRY_S)


def test_endpoints_of_other_nodes_count_as_refused_until_the_target_is_reached() -> None:
    dial = make_dial(2)
    seen = []
    for _ in range(2):
        dial.succeeded(0.0)
        dial.mistaken(NOW_S)
        seen.append((dial.endpoint, dial.up, dial.refused))
    assert seen == [("b", False, False), ("a", False, True)]
    dial.succeeded(0.0)
    dial.meets()
    assert not dial.refused


def test_only_a_first_handshake_without_refusals_is_timed():
    dial, refused = Dial(("x",), 10.0), Dial(("x",), 10.0)
    dial.succeeded(11.5)
    dial.lost(20.0)
    dial.succeeded(60.0)
    refused.record_refusal()
    refused.succeeded(11.5)
    assert (dial.handshake_s, refused.handshake_s) == (1.5, None)


@pytest.mark.parametrize(("handshake_s", "silent_s", "wait_s"), [(0, 0, 1), (0, 3.5, 0.1), (2, 0, 9), (2, 3.5, 8.1)])
def test_lost_endpoint_is_left_soon_after_a_silence_and_late_on_a_slow_link(handshake_s, silent_s, wait_s):
    dial = Dial(("x", "y"), 0.0)
    dial.succeeded(handshake_s)
    dial.lost(100.0, heard_s=100.0 - silent_s)
    assert not dial.is_overdue(100.0 + wait_s - 0.01)
    assert dial.is_overdue(100.0 + wait_s + 0.01)
