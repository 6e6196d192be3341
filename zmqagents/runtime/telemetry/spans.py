"""Spans by OpenTelemetry's semantic conventions: CLIENT and SERVER for a call, PRODUCER and CONSUMER for an event.

They are started by hand, since ``start_as_current_span`` takes a cancelled handler for a successful one, and costs half
as much again. If a trace isn't sampled and the sampler is known to follow the parent, only its context is propagated.
"""

from __future__ import annotations

import re
from asyncio import CancelledError
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from types import TracebackType
from typing import Any

from autogen_core import AgentId, MessageContext, TopicId
from opentelemetry import context as contexts
from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.trace import Link, Span, SpanKind, Status, StatusCode

from zmqagents.runtime.identities import without_uuids
from zmqagents.runtime.telemetry.trace_parent import UnsampledParent

SYSTEM = "zmqagents"
SUSPENDED = "the job is suspended"
"""The message of a cancellation that is no error."""

_NOTHING: AbstractContextManager[None] = nullcontext()
_PARENT_BASED = re.compile(
    r"ParentBased\{.*,remoteParentNotSampled:AlwaysOffSampler,localParentSampled:\w+"
    r",localParentNotSampled:AlwaysOffSampler\}"
)


class EndingSpan(AbstractContextManager[None]):
    """Ends a span as the ``with`` block ends."""

    __slots__ = ("_span",)

    def __init__(self, span: Span) -> None:
        self._span = span

    def __enter__(self) -> None:
        return

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        span = self._span
        if isinstance(error, CancelledError) and error.args == (SUSPENDED,):
            span.set_attribute("zmqagents.job.suspended", value=True)
        elif error is not None and span.is_recording():
            name = type(error).__name__
            span.set_attribute("error.type", name)
            span.record_exception(error)
            span.set_status(Status(StatusCode.ERROR, f"{name}: {error}"))
        span.end()


class CurrentSpan(EndingSpan):
    """Also makes the span current within the block."""

    __slots__ = ("_context", "_token")

    def __init__(self, span: Span, context: Context | None = None) -> None:
        super().__init__(span)
        self._context = trace.set_span_in_context(span, context)

    def __enter__(self) -> None:
        self._token = contexts.attach(self._context)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        contexts.detach(self._token)
        super().__exit__(kind, error, traceback)


class Spans:
    """Starts the spans of one process, which ``instance_id`` names in each."""

    def __init__(self, tracer: trace.Tracer, instance_id: str) -> None:
        self._tracer = tracer
        self._instance_id = instance_id
        self.skips_unsampled = _drops_unsampled(getattr(tracer, "sampler", None))
        """Whether the tracer need not be asked about a span whose parent is not sampled."""

    def calling(self, recipient: AgentId, message: object) -> Span | None:
        """A span for a call; None if the trace isn't sampled."""
        here = contexts.get_current()
        if self.skips_unsampled and _is_unsampled(here):
            return None
        return self._start(SpanKind.CLIENT, recipient.type, message, here, {"zmqagents.agent": str(recipient)})

    def publishing(self, topic: TopicId, message: object) -> AbstractContextManager[None]:
        """Around the sending of an event."""
        here = contexts.get_current()
        if self.skips_unsampled and _is_unsampled(here):
            return _NOTHING
        attributes = {"messaging.operation.name": "publish", "messaging.operation.type": "send"}
        attributes["messaging.destination.name"] = topic.type
        return CurrentSpan(self._start(SpanKind.PRODUCER, topic.type, message, here, attributes), here)

    def submitting(self, recipient: AgentId, message: object, job_id: str) -> AbstractContextManager[None]:
        """Around the submission of a job."""
        here = contexts.get_current()
        if self.skips_unsampled and _is_unsampled(here):
            return _NOTHING
        attributes = {"messaging.operation.name": "submit", "messaging.operation.type": "send"}
        attributes |= {"zmqagents.agent": str(recipient), "zmqagents.job.id": job_id}
        return CurrentSpan(self._start(SpanKind.PRODUCER, recipient.type, message, here, attributes), here)

    def step(self, name: str) -> AbstractContextManager[None]:
        """Around a step. Names often contain an item, so the span's own name is fixed."""
        here = contexts.get_current()
        if self.skips_unsampled and _is_unsampled(here):
            return _NOTHING
        attributes = {"service.instance.id": self._instance_id, "zmqagents.step.name": name}
        return CurrentSpan(self._tracer.start_span("step", here, SpanKind.INTERNAL, attributes), here)

    def handling(
        self,
        agent: AgentId,
        message: object,
        context: MessageContext,
        origin: Context | None,
        body: str | None,
        links: Sequence[Link] = (),
    ) -> AbstractContextManager[None]:
        """Around a handler; ``origin`` is the sender's context if it came from another process."""
        started_in = contexts.get_current() if origin is None else origin
        if self.skips_unsampled and _is_unsampled(started_in):
            return CurrentSpan(trace.get_current_span(started_in), started_in)
        attributes = {"zmqagents.agent": str(agent)}
        if context.sender is not None:
            attributes["zmqagents.sender"] = str(context.sender)
        if body is not None:
            attributes["zmqagents.message.body"] = body
        if context.is_rpc:
            return CurrentSpan(
                self._start(SpanKind.SERVER, agent.type, message, started_in, attributes, links), started_in
            )
        attributes["messaging.operation.name"] = attributes["messaging.operation.type"] = "process"
        attributes["messaging.consumer.group.name"] = agent.type
        if context.topic_id is not None:
            attributes["messaging.destination.name"] = context.topic_id.type
        return CurrentSpan(self._start(SpanKind.CONSUMER, agent.type, message, started_in, attributes), started_in)

    def _start(
        self,
        kind: SpanKind,
        destination: str,
        message: object,
        context: Context,
        attributes: dict[str, str],
        links: Sequence[Link] = (),
    ) -> Span:
        name = f"{without_uuids(destination)}/{type(message).__name__}"
        attributes["service.instance.id"] = self._instance_id
        if kind in _CALLS:
            attributes["rpc.system.name"], attributes["rpc.method"] = SYSTEM, name
        else:
            attributes["messaging.system"] = SYSTEM
        return self._tracer.start_span(name, context, kind, attributes, links or None)


def _drops_unsampled(sampler: Any) -> bool:
    """Whether it is the SDK's parent-based sampler with the default for unsampled parents. Any other one decides."""
    if type(sampler).__module__ != "opentelemetry.sdk.trace.sampling":
        return False
    return _PARENT_BASED.fullmatch(sampler.get_description()) is not None


def _is_unsampled(context: Context) -> bool:
    """Whether the context's span is valid and not sampled."""
    if not context:
        return False
    span = trace.get_current_span(context)
    if type(span) is UnsampledParent:
        return True
    parent = span.get_span_context()
    return parent.is_valid and not parent.trace_flags.sampled


_CALLS = (SpanKind.CLIENT, SpanKind.SERVER)
