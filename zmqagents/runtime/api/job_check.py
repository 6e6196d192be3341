"""Replays copies of stored jobs with new code, for ``zmqagents jobs check``."""

from zmqagents.runtime.job_check.checker import Group, JobChecker
from zmqagents.runtime.job_check.isolation import IsolatedRuntime
from zmqagents.runtime.job_check.replay import charge_running_replay

__all__ = ["Group", "IsolatedRuntime", "JobChecker", "charge_running_replay"]
