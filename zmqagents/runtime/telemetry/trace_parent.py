"""``traceparent`` of W3C Trace Context, by hand where nothing else travels with a message.

OpenTelemetry's propagators take three times as long, which each message pays twice, also if its trace isn't sampled.
The header of such a trace is propagated unchanged (``UnsampledParent``), and parsed only if its ids are needed.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from opentelemetry import trace
from opentelemetry.baggage.propagation import W3CBaggagePropagator
from opentelemetry.context import Context
from opentelemetry.propagate import extract
from opentelemetry.propagators.composite import CompositePropagator
from opentelemetry.propagators.textmap import TextMapPropagator
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

_PARENT = re.compile(r"00-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})")
_UNSAMPLED = tuple("02468ace")  # the last digit of its flags, whose first bit says that it is sampled
_DEFAULT_PROPAGATORS = {TraceContextTextMapPropagator, W3CBaggagePropagator}


def is_default_propagator(propagator: TextMapPropagator) -> bool:
    """Whether it is OpenTelemetry's default: W3C Trace Context and Baggage."""
    parts = getattr(propagator, "_propagators", ()) if isinstance(propagator, CompositePropagator) else ()
    return {type(part) for part in parts} == _DEFAULT_PROPAGATORS


class UnsampledParent(trace.NonRecordingSpan):
    """The span of a sender whose trace isn't sampled."""

    def __init__(self, carrier: dict[str, str]) -> None:
        self.carrier = carrier

    def get_span_context(self) -> trace.SpanContext:
        """See Span."""
        return _read(self.carrier) or trace.INVALID_SPAN_CONTEXT

    def __repr__(self) -> str:
        return f"UnsampledParent({self.get_span_context()!r})"


def is_unsampled(carrier: Mapping[str, str]) -> bool:
    """Whether it holds only the ``traceparent`` of a trace that isn't sampled."""
    return len(carrier) == 1 and carrier.get("traceparent", "").endswith(_UNSAMPLED)


def parent_of(span: trace.Span) -> dict[str, str] | None:
    """The span as a carrier; None if it isn't valid, or has a trace state."""
    if type(span) is UnsampledParent:
        return span.carrier
    trace_id, span_id, _, flags, state, is_valid = span.get_span_context()
    if not is_valid or state:
        return None
    return {"traceparent": "00-%032x-%016x-%02x" % (trace_id, span_id, flags)}  # noqa: UP031 - an f-string takes twice as long


def origin_of(carrier: Mapping[str, str]) -> Context:
    """The sender's context."""
    context = _read(carrier) if len(carrier) == 1 else None
    if context is None:
        return extract(carrier)
    return trace.set_span_in_context(trace.NonRecordingSpan(context), Context())


def _read(carrier: Mapping[str, str]) -> trace.SpanContext | None:
    found = _PARENT.fullmatch(carrier.get("traceparent", ""))
    if found is None:
        return None
    trace_id, span_id, flags = (int(part, 16) for part in found.groups())
    return trace.SpanContext(trace_id, span_id, is_remote=True, trace_flags=trace.TraceFlags(flags))
