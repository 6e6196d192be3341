"""The estimate of a store's clock."""

from __future__ import annotations

from types import SimpleNamespace
from unittest import mock

import pytest

from zmqagents._platform import environment
from zmqagents.state.clock import MAX_AGE_US, StoreClock

SECOND = 1_000_000
HOST = 1_000 * SECOND


class Machine:
    def __init__(self):
        self.uptime_us, self.offset_us = 0, HOST
        clocks = SimpleNamespace(uptime_us=lambda: self.uptime_us, wall_us=lambda: self.uptime_us + self.offset_us)
        with mock.patch.object(environment, "current", clocks):
            self.clock = StoreClock()

    def measure(self, store_offset_us, *, outbound_us=0, inbound_us=0):
        sent_us = self.uptime_us
        self.uptime_us += outbound_us + inbound_us
        self.clock.observe(sent_us + outbound_us + store_offset_us, sent_us)

    def error_us(self, store_offset_us):
        return abs(self.clock.now_us() - self.uptime_us - store_offset_us)


@pytest.mark.parametrize("store", [HOST - 600 * SECOND, HOST, HOST + 600 * SECOND])
def test_clock_follows_store_within_one_round_trip(store):
    machine = Machine()
    machine.measure(store, outbound_us=300, inbound_us=200)
    assert machine.error_us(store) <= 500


def test_slow_response_does_not_disturb_clock():
    machine = Machine()
    machine.measure(5 * SECOND)
    machine.measure(5 * SECOND, inbound_us=3_600 * SECOND)
    assert machine.error_us(5 * SECOND) <= 1


def test_small_correction_never_turns_clock_back():
    machine = Machine()
    machine.measure(HOST - 5_000)
    assert machine.clock.now_us() == HOST
    machine.uptime_us += 5_000
    assert machine.error_us(HOST - 5_000) <= 1


def test_step_of_host_clock_only_asks_for_measurement():
    machine = Machine()
    machine.measure(HOST)
    assert not machine.clock.is_stale
    machine.offset_us += 86_400 * SECOND
    assert (machine.clock.is_stale, machine.error_us(HOST)) == (True, 0)
    machine.measure(HOST)
    assert machine.clock.is_stale  # that response might be from before the step
    machine.measure(HOST)
    assert (machine.clock.is_stale, machine.error_us(HOST)) == (False, 0)


@pytest.mark.parametrize("step_us", [600 * SECOND, -600 * SECOND])
def test_step_during_a_measurement_asks_for_another(step_us):
    machine = Machine()
    machine.offset_us += step_us
    machine.measure(HOST)  # the store has read its clock just before the step
    assert machine.clock.is_stale
    machine.measure(HOST + step_us)
    assert not machine.clock.is_stale
    assert machine.error_us(HOST + step_us) <= 1


def test_measurement_becomes_stale_with_age():
    machine = Machine()
    machine.measure(HOST)
    machine.uptime_us += MAX_AGE_US
    assert machine.clock.is_stale
