"""What the Core agents that host a framework's agent share: their settings and their base class."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, ClassVar, NamedTuple

from autogen_core import AgentRuntime, MessageContext, RoutedAgent
from autogen_core.exceptions import CantHandleException

from zmqagents._logging import Log
from zmqagents.conversations.adapter import Adapter, DeclaredKeys, is_dev_worker
from zmqagents.conversations.hosting.options import HostOptions
from zmqagents.conversations.hosting.stopping import StoppedTurns
from zmqagents.conversations.messages import REFUSAL_TEXT
from zmqagents.conversations.persisted_fields import PersistedFields
from zmqagents.conversations.turn import CONVERSATION_KEYWORD
from zmqagents.errors import JobFinishedError
from zmqagents.runtime.api.agents import running_handler
from zmqagents.runtime.api.client import ZmqAgentRuntime

MAX_REPORTED = 1_000  # warnings per hosted agent; an adapter may put a call's id into each


class Hosting:
    """What all conversations with one hosted agent share in a process."""

    def __init__(self, options: HostOptions, name: str = "", adapter: Adapter[Any] | None = None) -> None:
        self._adapter = adapter
        self._declared = None if adapter is None else _declared_keys(adapter, options)
        self.options = _with_input_keys(options, self._declared)
        self.name = name
        self.log = Log(max_keys=MAX_REPORTED, is_silent_when_full=True)
        self.stopped = StoppedTurns()
        self.persisted_fields = PersistedFields(options.persisted_fields or ())

    def with_output_keys(self, response: dict[str, Any]) -> dict[str, Any]:
        """Return a dumped response with the keys to which an HTTP server must limit its output."""
        keys = self.options.output_keys
        if keys is not None:
            # LangChain's key for a `response_format`, whose value is then the whole output. A dict may be the state.
            is_listed_whole = "structured_response" in keys and response.get("output_type", "dict") != "dict"
            return {**response, "output_keys": None if is_listed_whole else list(keys)}
        if not isinstance(response.get("output"), dict):
            return response
        if self._adapter is not None and self._declared is not None and self._adapter.has_state_as_output(response):
            return {**response, "output_keys": sorted(self._declared.outputs)}
        return {**response, "output_keys": None}  # unlike its absence, None tells a server that all keys are public


def _declared_keys(adapter: Adapter[Any], options: HostOptions) -> DeclaredKeys | None:
    """Return the keys that HTTP clients set and get unless the options list others; None for all."""
    declared = adapter.declared_keys()
    if declared is None or is_dev_worker():
        return None
    shared = set(options.shared_state or ())
    settable = shared.intersection(adapter.fillable_keys() or ())
    return DeclaredKeys(settable.union(declared.inputs), shared.union(declared.outputs))


def _with_input_keys(options: HostOptions, declared: DeclaredKeys | None) -> HostOptions:
    """Return the options with the declared ``input_keys``, unless they list their own."""
    if declared is None or options.input_keys is not None:
        return options
    if not declared.inputs and not declared.outputs and options.output_keys is None:
        return options  # None then tells the adapter that nothing is declared, so that it can refuse a pointless turn
    return replace(options, input_keys=sorted(declared.inputs))


class TurnOutcome(NamedTuple):
    """How a request for a turn has ended."""

    response: dict[str, Any]
    """A dumped ``TurnResponse``."""
    native: Any = None
    """The response of a ``NativeTurn``; None if the turn has called ``ask``, or that response is no longer cached."""
    behind: str = ""
    """The id of a job for which the caller must wait. If it is set, the turn did not run."""

    @property
    def text(self) -> str:
        """The response's text, or the fixed one of a refusal."""
        return REFUSAL_TEXT if "refusal" in self.response else self.response.get("text", "")

    def as_text(self) -> str:
        """Return what a ``RemoteAgent`` gets in place of a native response."""
        if self.response.get("truncated") and not self.text:
            raise JobFinishedError("this turn has succeeded already, and the history no longer has its response")
        questions = (request.get("text", "") for request in self.response.get("requests", ()))
        return self.text or "\n".join(questions)


class HostedAgent(RoutedAgent):
    """Refuses calls that are not turns. A RoutedAgent would respond with None, and a job would seem to succeed."""

    __zmqagents_schema__: ClassVar = {CONVERSATION_KEYWORD: True}

    async def on_unhandled_message(self, message: Any, ctx: MessageContext) -> None:
        """Raise CantHandleException for a call or job."""
        if ctx.is_rpc:
            raise CantHandleException(
                f"hosted agent {self.id.type!r} takes no {type(message).__name__}: send a string, or use Conversation"
                " or RemoteAgent"
            )
        await super().on_unhandled_message(message, ctx)


def is_cluster(runtime: AgentRuntime) -> bool:
    """Return whether this is our runtime. AutoGen's own can also host an agent, for ``RemoteAgent``."""
    return isinstance(runtime, ZmqAgentRuntime)


def is_job(ctx: MessageContext) -> bool:
    """Return whether the running handler handles a job."""
    handler = running_handler()
    return ctx.is_rpc and handler is not None and handler.token is not None


def has_reader() -> bool:
    """Return whether the running handler's parts go anywhere. Those of a job do, since a reader may come later."""
    handler = running_handler()
    return handler is not None and handler.parts is not None
