"""``create_distributed_runtime``: a runtime from the arguments or the environment of a deployment."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterable, Sequence

from autogen_core import InterventionHandler
from opentelemetry.trace import TracerProvider
from typing_extensions import Unpack

from zmqagents.config import RuntimeConfig, Settings, make_config
from zmqagents.runtime.agents.dead_letters import DeadLetter
from zmqagents.runtime.runtime import ZmqAgentRuntime
from zmqagents.state import default_url

logger = logging.getLogger("zmqagents")


def create_distributed_runtime(  # type: ignore[misc]  # these two are of Settings too, taken here by position
    broker_url: str | None = None,
    instance_id: str | None = None,
    *,
    intervention_handlers: Sequence[InterventionHandler] | None = None,
    tracer_provider: TracerProvider | None = None,
    ignore_unhandled_exceptions: bool = True,
    exceptions: Iterable[type[BaseException]] = (),
    on_dead_letter: Callable[[DeadLetter], None] | None = None,
    **settings: Unpack[Settings],
) -> ZmqAgentRuntime:
    """A runtime that is not started yet. ``async with`` starts it; awaiting it returns it.

    ``broker_url`` names the forwarders to attach to; by default there are none. ``broker_url`` and ``instance_id``
    default to the environment variables ``BROKER_URL`` and ``INSTANCE_ID``; all other settings are those of
    ``RuntimeConfig``. Raises ConfigError, which says what to write instead.

    Unless ``state`` says otherwise, agents' states are kept in an SQLite file of this user as long as the cluster is
    this machine alone: ``~/.local/state/zmqagents/<cluster>.db``.
    """
    if broker_url is not None:
        settings["broker_url"] = broker_url
    if instance_id is not None:
        settings["instance_id"] = instance_id
    if "state" not in settings and not os.environ.get("ZMQAGENTS_STATE"):
        settings["state"] = _default_store(make_config(settings))
    return ZmqAgentRuntime(
        intervention_handlers=intervention_handlers,
        tracer_provider=tracer_provider,
        ignore_unhandled_exceptions=ignore_unhandled_exceptions,
        exceptions=exceptions,
        on_dead_letter=on_dead_letter,
        **settings,
    )


def _default_store(config: RuntimeConfig) -> str | None:
    """The file for the states of this user's agents; None, and a line in the log, if it can't serve all processes."""
    advice = (
        "agents' states are kept in memory alone, and end with their last process: %s. Set ZMQAGENTS_STATE to %s, or to"
        " 'memory' if that is what you want"
    )
    if not config.is_local:
        logger.warning(advice, "the cluster may have other machines", "a store that all of them reach")
        return None
    try:
        return default_url(config.cluster)
    except (OSError, RuntimeError) as error:  # there is no home
        logger.warning(advice, error, "a store")
        return None
