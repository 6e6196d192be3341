"""When a full garbage collection follows evictions."""

from types import SimpleNamespace

import pytest

from zmqagents.runtime.activations import reclaiming
from zmqagents.runtime.activations.reclaiming import COLLECTION_BYTES, EXPIRED_BYTES, RELEASE_BYTES, Reclaimer

COLLECTION_US = 100_000


class Process:
    """A clock, and a collector that takes ``COLLECTION_US``."""

    def __init__(self):
        self.now_us = self.collections = self.releases = 0
        self.is_enabled = True
        self.threshold = 700

    def uptime_us(self):
        return self.now_us

    def isenabled(self):
        return self.is_enabled

    def get_threshold(self):
        return self.threshold, 10, 10

    def collect(self):
        self.collections += 1
        self.now_us += COLLECTION_US

    def release(self):
        self.releases += 1


@pytest.fixture
def process(monkeypatch):
    process = Process()
    monkeypatch.setattr(reclaiming, "gc", process)
    monkeypatch.setattr(reclaiming, "environment", SimpleNamespace(current=process))
    monkeypatch.setattr(reclaiming, "release_free_memory", process.release)
    return process


def evict(reclaimer, size_bytes):
    reclaimer.note_eviction(size_bytes)
    reclaimer.reclaim()


def test_expired_agents_cause_a_release_but_no_collection(process):
    reclaimer = Reclaimer()
    for _ in range(COLLECTION_BYTES // EXPIRED_BYTES):
        reclaimer.note_expiry()
    reclaimer.reclaim()
    assert (process.collections, process.releases) == (0, 1)


def test_small_states_add_up_to_one_collection(process):
    reclaimer = Reclaimer()
    evict(reclaimer, RELEASE_BYTES - 1)
    assert (process.collections, process.releases) == (0, 0)
    evict(reclaimer, COLLECTION_BYTES - RELEASE_BYTES + 1)
    process.now_us += 100 * COLLECTION_US
    reclaimer.reclaim()
    assert (process.collections, process.releases) == (1, 1)


def test_collection_waits_until_the_last_one_is_a_twentieth_of_the_time(process):
    reclaimer = Reclaimer()
    evict(reclaimer, COLLECTION_BYTES)
    process.now_us = 20 * COLLECTION_US - 1
    evict(reclaimer, COLLECTION_BYTES)
    assert process.collections == 1
    process.now_us += 1
    reclaimer.reclaim()
    assert process.collections == 2


@pytest.mark.parametrize(("name", "value"), [("is_enabled", False), ("threshold", 0)])
def test_disabled_collector_stays_unused(process, name, value):
    setattr(process, name, value)
    evict(Reclaimer(), COLLECTION_BYTES)
    assert (process.collections, process.releases) == (0, 1)
