"""Fixtures of the runtime's tests, and the choice of their event loop."""

from tests.unit.runtime.wired import pytest_asyncio_loop_factories, wired

__all__ = ["pytest_asyncio_loop_factories", "wired"]
