"""Durable messages in the phases that tests need, reached through the table of their life cycle."""

from zmqagents.runtime.durable.core import transitions as t
from zmqagents.runtime.durable.core.life_cycle import apply


def after(message, *events, now_ms=1, jitter=0.0):
    for event in events:
        message = apply(message, event, now_ms=now_ms, jitter=jitter).message
    return message


def started(message, now_ms=1, runner=b"n", host=""):
    return after(message, t.AttemptStarted(runner, host, message.group_size), now_ms=now_ms)


def succeeded(message, now_ms):
    return after(started(message, now_ms), t.Succeeded(), now_ms=now_ms)


def suspended(message, wait, now_ms):
    return after(started(message, now_ms), t.Suspended([wait]), now_ms=now_ms)
