"""Fixtures that create and remove the networks of these tests."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from tests.support.processes import Launch, programs


@pytest.fixture
async def launch() -> AsyncIterator[Launch]:
    """Starts programs; those that still run are killed after the test."""
    async with programs() as launch_program:
        yield launch_program
