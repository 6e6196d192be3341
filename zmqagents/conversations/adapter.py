"""The interface between the host and an agent framework."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Any, ClassVar, Generic, NamedTuple, TypeVar

from zmqagents.conversations.context import TurnContext
from zmqagents.conversations.messages import TurnResponse

AgentT = TypeVar("AgentT")


@dataclass(frozen=True)
class TurnResult:
    """What ``Adapter.run`` returns."""

    state: Any
    """All that the agent remembers, as JSON data or standard Python values. Nobody may change it afterwards."""
    response: TurnResponse
    """Its ``output`` may be a model or a dataclass. The host replaces the ids of its ``requests`` for callers."""


class Resource(NamedTuple):
    """Something inside an agent that needs closing, such as the client of an MCP server."""

    owner: object
    """The host compares these by identity, to find out what agents share."""
    close: Callable[[], Awaitable[object]]


class Adapter(ABC, Generic[AgentT]):
    """Translates turns for the agents of one framework. Pass a subclass to ``host`` as ``adapter``.

    The host creates an adapter for each conversation in memory, and gives it one turn at a time. Unless ``host`` got a
    factory, all of them have the same ``agent``, and run concurrently.

    Args:
        agent: The object that was passed to ``host``, or a result of the factory.
    """

    is_exclusive: ClassVar[bool] = False
    """Whether an agent object holds history itself, so that conversations that share one must take turns."""

    def __init__(self, agent: AgentT) -> None:
        self.agent = agent

    @classmethod
    def _create(cls, agent: AgentT, *, is_shared: bool) -> Adapter[AgentT]:  # noqa: ARG003
        return cls(agent)

    @classmethod
    @abstractmethod
    def accepts(cls, agent: object) -> bool:
        """Return whether this is an agent of the framework. ``host`` takes any other callable for a factory."""

    @abstractmethod
    async def run(self, turn: TurnContext) -> TurnResult:
        """Take a turn: continue from ``turn.state`` with ``turn.input``.

        To abort the turn, the host cancels the task. If this raises, the conversation stays as it was.
        """

    @property
    def name(self) -> str | None:
        """The default for the name under which the agent is hosted."""
        name = getattr(self.agent, "name", None)
        return name if isinstance(name, str) else None

    @property
    def description(self) -> str:
        """What the agent does, for its callers."""
        description = getattr(self.agent, "description", None)
        return description if isinstance(description, str) else ""

    def unsupported(self) -> Iterable[str]:
        """Name the parts of the agent that can't be isolated, persisted and rolled back. ``host`` refuses it then."""
        return ()

    def unrecorded(self) -> Iterable[str]:
        """Name the model and tool calls that don't become steps. ``host`` logs them once."""
        return ()

    def resources(self) -> Iterable[Resource]:
        """Return what must be closed with the agent. The host closes only what a factory has created for it alone."""
        return ()

    async def migrated(self, state: Any, convert: Callable[[Any], Awaitable[Any]]) -> Any:
        """Return a state of an earlier version, converted. Override it to show ``migrate`` a more readable form."""
        return await convert(state)

    async def recover(self) -> bool:
        """Return whether this adapter can take another turn after one that was aborted. If not, it is replaced."""
        return False
