"""Checks the clocks of the processes behind sealed forwarders."""

from __future__ import annotations

from collections.abc import Mapping

from zmqagents.cli.checks.findings import Finding, fail, ok
from zmqagents.config import RuntimeConfig
from zmqagents.endpoints import is_sealed
from zmqagents.transport.stamps import CLOCK_ADVICE, describe_age

CHECK = "seals"

MAX_NAMES = 10


def check_seals(config: RuntimeConfig, stale_seals: Mapping[str, float]) -> list[Finding]:
    """Check for seals that were refused for their age, by sender. Without a sealed forwarder, say nothing."""
    if not any(map(is_sealed, config.forwarders())):
        return []
    if not stale_seals:
        return [ok(CHECK, "no sealed message was refused because of its sender's clock")]
    seen = [f"the clock of {label} is {describe_age(age_s)}" for label, age_s in stale_seals.items()]
    return [fail(CHECK, "; ".join(seen[:MAX_NAMES]), CLOCK_ADVICE)]
