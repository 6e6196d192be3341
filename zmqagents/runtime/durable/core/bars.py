"""Bars release 0.13.0 from running a job that has recorded calls or has stopped. It would repeat them, or go on.

That release must still read such a job, or its status and signals would fail during a rolling deploy, and its parent
would find it missing. It also drops unknown fields whenever it rewrites a header. So the *bar* is made of fields that
it knows and preserves:

1. ``type_name`` has a suffix, so the host finds no handler. ``blocked`` is set, so it blocks the job without expiry.
2. A catch-all handler takes any class, and a cancellation or a retry clears ``blocked``. So ``starts`` has the largest
   value that msgpack can encode, and the host fails to store the start, which precedes the handler. ``retry`` makes
   it try again for ever.

The real values are JSON in ``retry.on``. A header is barred only in the store and in the requests of schedulers, whose
recipients may store it.

*Rejected:* a mark in the journal. That release blocks a job for a patch only at a step, after the handler's calls.
"""

from __future__ import annotations

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from zmqagents.runtime.durable.core.message import NEVER_MS, Blocked, Changed, Difference, DurableMessage, RetryPolicy

BARRED_STARTS = 2**64 - 1
BARRED_UNTIL_MS = NEVER_MS - 1  # with ``NEVER_MS``, a job that waits without a deadline would look blocked
RETRY_MS = 1_000
MAX_RETRY_MS = 60_000  # each try costs the old host a write and a log record
SUFFIX = " (needs zmqagents after 0.13.0)"
AWAITS_UPGRADE = "its worker runs zmqagents 0.13.0, which can't replay it"


class _Real(Struct, omit_defaults=True, gc=False):
    """The fields that the bar replaces, or that release 0.13.0 drops or changes."""

    starts: int
    retry: RetryPolicy
    failures: int = 0
    has_effects: bool = False
    difference: Difference | None = None
    changed: Changed = ""


_decode_real = msgspec.json.Decoder(_Real).decode


def barred_header(job: DurableMessage) -> DurableMessage:
    """Return a message without its body, and with the bar if it needs one."""
    if not job.has_effects and (job.difference is None or not job.is_pending):
        return replace(job, body=None)
    real = _Real(job.starts, job.retry, has_effects=job.has_effects, difference=job.difference)
    if job.is_pending:  # else they don't outlast a ``resume()`` by that release
        real.failures = job.failures
        real.changed = job.changed
    classes = "builtins.Exception", msgspec.json.encode(real).decode()
    header = replace(job, body=None, starts=BARRED_STARTS, retry=RetryPolicy(2**62, classes, RETRY_MS, MAX_RETRY_MS))
    blocked = job.blocked or Blocked(BARRED_UNTIL_MS, job.due_ms)
    # If it waits for a host with a deadline, a missing handler would make it a dead letter then.
    if not job.is_pending or blocked.until_ms < BARRED_UNTIL_MS:
        return header
    return replace(header, type_name=job.type_name + SUFFIX, blocked=blocked)


def unbarred(job: DurableMessage) -> DurableMessage:
    """Return a message without its bar, if any, and without the failures that the bar has caused. Raises ValueError."""
    if job.starts != BARRED_STARTS:
        return job
    real = _decode_real(job.retry.on[-1])
    job = replace(
        job,
        type_name=job.type_name.removesuffix(SUFFIX),
        starts=real.starts,
        retry=real.retry,
        has_effects=real.has_effects,
        difference=real.difference,
        changed=real.changed,
    )
    if job.blocked is not None and job.blocked.until_ms == BARRED_UNTIL_MS and not job.is_blocked:
        job = replace(job, blocked=None)
    if job.is_pending and job.failures > real.failures:
        job = replace(job, failures=real.failures, error=AWAITS_UPGRADE)
    return job


def was_blocked_by_bar(header: DurableMessage) -> bool:
    """Return whether a header, as a host has sent it, is that of a job which release 0.13.0 has just blocked."""
    has_lost_fields = not header.has_effects and header.difference is None
    return header.starts == BARRED_STARTS and has_lost_fields and header.is_blocked
