"""Fixtures of the runtime's tests, and the choice of their event loop."""

from __future__ import annotations

import asyncio

from tests.twins.clock import VirtualLoop
from tests.unit.runtime.wired import wired

__all__ = ["wired"]


def pytest_asyncio_loop_factories(item):
    """A test that uses ``wired``, directly or through a fixture, runs in virtual time unless it is marked otherwise."""
    if "wired" in item.fixturenames and not item.get_closest_marker("real_clock"):
        return {"virtual": VirtualLoop}
    return {"real": asyncio.new_event_loop}
