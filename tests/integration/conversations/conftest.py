"""Hosted frameworks on a memory network, in virtual time."""

from tests.unit.runtime.wired import pytest_asyncio_loop_factories, wired

__all__ = ["pytest_asyncio_loop_factories", "wired"]
