"""Activates and persists the ``DurableAgent``s of C# processes: ``zmqagents run zmqagents.sidecar:setup``.

Each such agent is an ordinary persisted agent here, whose handler sends its state and the message to a C# process, and
gets the new state back (SPEC.md section 13.2). So fencing, jobs, reminders and stored events need no second
implementation.

A sidecar is one member, whatever the number of types, so it has a worker's ports, metrics and store connections. It
announces a type only while a C# process hosts it. Otherwise the type's messages wait, or fail, like those of any type
without a host.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from zmqagents._tasks import cancel_and_wait, create_task
from zmqagents.errors import ConfigError
from zmqagents.runtime.api.client import ZmqAgentRuntime, internals_of
from zmqagents.sidecar.following import Follower
from zmqagents.sidecar.payloads import RelayedPayloads
from zmqagents.sidecar.proxy import is_unfinished
from zmqagents.sidecar.service import SERVICE, Service

__all__ = ["setup"]


async def setup(runtime: ZmqAgentRuntime) -> AsyncIterator[None]:
    """Serve the durable agents of all C# processes. The runtime can't host Python agents as well.

    Raises:
        ConfigError: The runtime has no store, is started, or hosts agents.
    """
    if runtime.config.state in (None, "memory"):
        raise ConfigError("a sidecar needs a store that all sidecars reach: pass --state, or set ZMQAGENTS_STATE")
    payloads = RelayedPayloads()
    changed = asyncio.Event()
    internals_of(runtime).relay(payloads, is_unfinished=is_unfinished, on_cluster_changed=changed.set)
    await runtime.register_factory(SERVICE, lambda: Service(runtime), expected_class=Service)
    await runtime.start()
    following = create_task(Follower(runtime, payloads).run(changed))
    try:
        yield
    finally:
        await cancel_and_wait(following)
