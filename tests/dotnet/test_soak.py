"""Half a minute of soak.py; the other faults have tests of their own."""

from __future__ import annotations

import sys

import pytest

from tests.dotnet.programs import ACTOR, built, shared
from tests.dotnet.soak import new_soak

pytestmark = [pytest.mark.integration, pytest.mark.soak]


async def test_calls_end_and_events_arrive_under_random_faults(tmp_path_factory: pytest.TempPathFactory) -> None:
    async with new_soak(built(ACTOR, shared(tmp_path_factory)), seed=1) as soak:
        findings = await soak.run(30)
    sys.stdout.write(f"{findings}\n")
    assert findings.broken() == []
