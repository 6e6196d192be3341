"""AutoGen's ``SingleThreadedAgentRuntime``, with one more argument: ``cluster``.

AutoGen's programs assume that a runtime is private, and web apps create one for each session. So without ``cluster``
this is AutoGen's own runtime. A ``ZmqAgentRuntime`` without sockets would not do: it lacks ``process_next``, stops in
another way, and is never collected if the program abandons it, as those apps do.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Self, Unpack, overload

import autogen_core
from autogen_core import InterventionHandler
from opentelemetry.trace import TracerProvider

from zmqagents.config import Settings
from zmqagents.errors import ConfigError
from zmqagents.runtime.api.client import DeadLetter, ZmqAgentRuntime

_NEED_A_CLUSTER = frozenset({*Settings.__annotations__, "exceptions", "on_dead_letter"})


class _PrivateRuntime(autogen_core.SingleThreadedAgentRuntime):
    """Holds ``__init__``, because mypy ignores the ``__new__`` of a class that defines both."""

    def __init__(
        self,
        *,
        cluster: str | None = None,
        intervention_handlers: list[InterventionHandler] | None = None,
        tracer_provider: TracerProvider | None = None,
        ignore_unhandled_exceptions: bool = True,
        **others: Any,
    ) -> None:
        if cluster is not None:
            raise ConfigError(f"{type(self).__name__} can't join a cluster: derive it from ZmqAgentRuntime instead")
        for name in sorted(others.keys() & _NEED_A_CLUSTER):
            value = others.pop(name)
            if value is not None:  # None asks for nothing, as in state=os.environ.get("STORE")
                raise ConfigError(f"{name}= needs a cluster: add cluster='NAME', which shares this runtime's agents")
        super().__init__(
            intervention_handlers=intervention_handlers,
            tracer_provider=tracer_provider,
            ignore_unhandled_exceptions=ignore_unhandled_exceptions,
            **others,
        )


class SingleThreadedAgentRuntime(_PrivateRuntime):
    """AutoGen's own runtime, whose agents are private, unless you pass ``cluster``.

    ::

        SingleThreadedAgentRuntime()  # AutoGen's runtime
        SingleThreadedAgentRuntime(cluster="shop")  # a ZmqAgentRuntime

    With a cluster's name, the call takes all arguments of ``ZmqAgentRuntime``, and returns one. It shares its agents
    with every runtime of that name. ``cluster=None`` means no cluster, whatever ``ZMQAGENTS_CLUSTER`` says.

    Raises:
        ConfigError: A setting such as ``state`` has a value but no cluster, or a setting is invalid.

    Note:
        A ``ZmqAgentRuntime`` is not an instance of this class, so use ``AgentRuntime`` for what may be either. A
        subclass can't join a cluster: derive it from ``ZmqAgentRuntime`` instead. Before 2.2, mypy takes the result for
        this class even with a cluster, so call ``ZmqAgentRuntime`` there.
    """

    # Pyright also checks a subclass's constructor against this overload, so it has to admit any arguments.
    @overload
    def __new__(
        cls,
        *arguments: Any,
        cluster: None = None,
        intervention_handlers: list[InterventionHandler] | None = None,
        tracer_provider: TracerProvider | None = None,
        ignore_unhandled_exceptions: bool = True,
        **others: Any,
    ) -> Self: ...

    @overload
    def __new__(  # type: ignore[misc]  # it returns another class on purpose
        cls,
        *,
        intervention_handlers: Sequence[InterventionHandler] | None = None,
        tracer_provider: TracerProvider | None = None,
        ignore_unhandled_exceptions: bool = True,
        exceptions: Iterable[type[BaseException]] = (),
        on_dead_letter: Callable[[DeadLetter], None] | None = None,
        **settings: Unpack[Settings],
    ) -> ZmqAgentRuntime: ...

    def __new__(cls, *arguments: Any, cluster: str | None = None, **others: Any) -> Any:
        """Return a ``ZmqAgentRuntime`` if there is a cluster."""
        # A subclass may have a `cluster` argument of its own. If it passes that on, __init__ refuses it.
        if cluster is None or cls is not SingleThreadedAgentRuntime:
            return super().__new__(cls)
        if cluster == "":
            raise ConfigError("cluster='': write a name, or None for a runtime that shares nothing")
        return ZmqAgentRuntime(*arguments, cluster=cluster, **others)
