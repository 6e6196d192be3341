"""The tests' one way into a runtime's private parts, so that moving those changes one file."""

from __future__ import annotations

from dataclasses import replace
from importlib import import_module


def registry_of(runtime):
    """The parts that outlive a stop."""
    return runtime._registry


def lifecycle_of(runtime):
    """Starts and stops the runtime. Its ``running`` has the parts of the present start."""
    return runtime._lifecycle


def limit_scheduler(monkeypatch, **limits):
    """Change some ``SchedulerLimits`` of the runtimes that start from now on."""
    scheduler = import_module("zmqagents.runtime.durable.scheduler.scheduler")  # earlier releases run this file too
    monkeypatch.setattr(scheduler, "LIMITS", replace(scheduler.LIMITS, **limits))
