"""The private names of the durable layer and the limiter that a run needs.

They are looked up by name and not by path, so that ``--compare`` can run today's stories on a commit with another
layout. A name that is missing or ambiguous raises LookupError.
"""

from __future__ import annotations

import pkgutil
from contextlib import ExitStack
from dataclasses import replace
from importlib import import_module

from zmqagents.protocol.wire.ids import make_node_id, ordered_node_id
from zmqagents.runtime import durable
from zmqagents.runtime.cluster import membership
from zmqagents.runtime.limits.limiter import Limiter

_MODULES = [import_module(one.name) for one in pkgutil.walk_packages(durable.__path__, f"{durable.__name__}.")]


def _modules_with(name):
    """Return the module that defines a global, and the modules that import it."""
    modules = [module for module in _MODULES if name in vars(module)]
    if len({id(vars(module)[name]) for module in modules}) != 1:
        found = ", ".join(module.__name__ for module in modules) or "no module"
        raise LookupError(f"the simulation needs one definition of {name} in {durable.__path__[0]}, but found {found}")
    return modules


def find(name):
    """Return the value of a global."""
    return getattr(_modules_with(name)[0], name)


def override(**constants):
    """Replace constants, including their imported copies. A plain assignment would not notice that one has moved."""
    for name, value in constants.items():
        for module in _modules_with(name):
            setattr(module, name, value)


HEARTBEAT = find("HEARTBEAT")
MESSAGE = find("MESSAGE")
Kind = import_module(find("DurableMessage").__module__).Kind  # another module has a class with that name
key_of = find("key_of")
message_of = find("message_of")

_DEFAULT_LIMITS = find("LIMITS")
_DEFAULT_DORMANCY = {name: find(name) for name in ("MIN_ENTRIES", "STAY_S")}
_DEFAULT_LARGE_MAILBOX_BYTES = find("LARGE_MAILBOX_BYTES")
_take_slot = Limiter.take


def limit_scheduler(**limits):
    """Set these ``SchedulerLimits``, and reset the others."""
    override(LIMITS=replace(_DEFAULT_LIMITS, **limits))


def watch_queues(*watchers):
    """Enclose each wait for a slot in the context manager ``watcher(agent, message)`` of each watcher."""

    async def take(limiter, handler, message, *arguments, **options):
        with ExitStack() as stack:
            for watcher in watchers:
                stack.enter_context(watcher(handler.key, message))
            return await _take_slot(limiter, handler, message, *arguments, **options)

    Limiter.take = take


def set_node_ids(*, are_ordered):
    """Choose whether node ids ascend with start times, or are random, as other languages' may be."""
    assert hasattr(membership, "ordered_node_id")
    if are_ordered:
        membership.ordered_node_id = ordered_node_id
    else:
        membership.ordered_node_id = lambda _started_ms, random_bytes: make_node_id(random_bytes)


def set_dormancy(*, is_eager):
    """Choose whether a short journal suffices for a waiting job's handler to stay in memory."""
    override(**({"MIN_ENTRIES": 0, "STAY_S": 1.0} if is_eager else _DEFAULT_DORMANCY))


def set_mailbox_cache(*, is_eager):
    """Choose whether even the smallest mailbox is cached."""
    override(LARGE_MAILBOX_BYTES=1 if is_eager else _DEFAULT_LARGE_MAILBOX_BYTES)
