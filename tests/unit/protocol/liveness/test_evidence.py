"""Connections as evidence of a member's liveness (SPEC.md section 6.4)."""

from __future__ import annotations

import pytest

from zmqagents.protocol.liveness.dial import Dial
from zmqagents.protocol.liveness.evidence import LOST_AFTER_S, NEVER_UP_AFTER_S, is_out_of_reach

NOW_S = 100.0


def up() -> Dial:
    return Dial(("x",), 0.0, up=True, complete=True)


def refused(since_s: float = NOW_S, *, complete: bool = False) -> Dial:
    return Dial(("x",), since_s, refusals=1, complete=complete)


def down(since_s: float, *, complete: bool = False) -> Dial:
    return Dial(("x",), since_s, complete=complete)


class TestEvidence:
    def test_member_that_is_not_dialled_is_not_judged(self) -> None:
        assert not is_out_of_reach([], 0.0, NOW_S)

    def test_member_is_reachable_while_one_connection_is_up(self) -> None:
        assert not is_out_of_reach([refused(), up()], 0.0, NOW_S)
        assert not is_out_of_reach([up(), down(0.0)], 0.0, NOW_S)

    def test_member_is_unreachable_when_it_refuses_and_nothing_is_up(self) -> None:
        assert is_out_of_reach([refused(complete=True), down(NOW_S)], NOW_S, NOW_S)

    def test_member_is_unreachable_when_a_lost_connection_is_not_complete_again_for_2_s(self) -> None:
        dials = [down(NOW_S, complete=True), down(NOW_S + 1)]
        assert not is_out_of_reach(dials, NOW_S, NOW_S + LOST_AFTER_S - 0.01)
        assert is_out_of_reach(dials, NOW_S, NOW_S + LOST_AFTER_S), "a dial begun since then does not make it younger"

    @pytest.mark.parametrize("extra_s", [0, 7])
    @pytest.mark.parametrize(("silent_s", "wait_s"), [(1, 2), (3, 1), (3.5, 0.5), (60, 0.5)])
    def test_silence_before_the_loss_shortens_the_wait_and_a_slow_link_extends_it(self, silent_s, wait_s, extra_s):
        dials, end_s = [down(NOW_S, complete=True)], NOW_S + wait_s + extra_s
        assert not is_out_of_reach(dials, NOW_S - silent_s, end_s - 0.01, extra_s=extra_s)
        assert is_out_of_reach(dials, NOW_S - silent_s, end_s, extra_s=extra_s)

    def test_refusal_counts_at_once_on_a_slow_link_too(self):
        assert is_out_of_reach([refused(complete=True)], NOW_S, NOW_S, extra_s=7)

    def test_member_is_unreachable_when_no_first_connection_is_complete_for_5_s(self) -> None:
        dials = [down(NOW_S), down(NOW_S - 3)]
        assert not is_out_of_reach(dials, 0.0, NOW_S + NEVER_UP_AFTER_S - 0.01)
        assert is_out_of_reach(dials, 0.0, NOW_S + NEVER_UP_AFTER_S)

    def test_member_that_nobody_can_dial_is_reachable_while_it_is_heard(self) -> None:
        dials = [refused(NOW_S - 60), down(NOW_S - 60)]
        assert not is_out_of_reach(dials, NOW_S - 2.9, NOW_S)
        assert is_out_of_reach(dials, NOW_S - 3, NOW_S)

    def test_member_whose_connection_was_lost_is_reachable_only_if_it_is_heard_after_that(self) -> None:
        dials = [refused(NOW_S, complete=True)]
        assert is_out_of_reach(dials, NOW_S + 0.01, NOW_S + 0.1), "this was on its way"
        assert not is_out_of_reach(dials, NOW_S + 0.1, NOW_S + 0.1)
