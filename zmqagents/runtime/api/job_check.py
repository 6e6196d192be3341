"""Replays copies of stored jobs with new code, for ``zmqagents jobs check``."""

from zmqagents.runtime.durable.attempt.handler import current_job_handler
from zmqagents.runtime.job_check.checker import Group, JobChecker
from zmqagents.runtime.job_check.isolation import IsolatedRuntime
from zmqagents.runtime.job_check.replay import DryRun

__all__ = ["DryRun", "Group", "IsolatedRuntime", "JobChecker", "current_job_handler"]
