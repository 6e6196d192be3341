"""Jobs as their callers and handlers see them: options, handles, steps and waits."""

from zmqagents.runtime.durable.core.message import NEVER_MS, JobState
from zmqagents.runtime.durable.jobs.client import JobOptions, Retry, SubmitOptions, takes_submit_options, until
from zmqagents.runtime.durable.jobs.handle import Job, JobPart, JobStatus, JobStep, JobWait, time_of, wait_for_job
from zmqagents.runtime.durable.jobs.steps import (
    MAX_NAME_CHARS,
    check_name,
    durable_sleep,
    is_replaying,
    patched,
    sleep_until,
    step,
    wait_for_signal,
)

__all__ = [
    "MAX_NAME_CHARS",
    "NEVER_MS",
    "Job",
    "JobOptions",
    "JobPart",
    "JobState",
    "JobStatus",
    "JobStep",
    "JobWait",
    "Retry",
    "SubmitOptions",
    "check_name",
    "durable_sleep",
    "is_replaying",
    "patched",
    "sleep_until",
    "step",
    "takes_submit_options",
    "time_of",
    "until",
    "wait_for_job",
    "wait_for_signal",
]
