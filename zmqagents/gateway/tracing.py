"""Carries trace context between gRPC workers and the cluster, without recording spans.

A runtime propagates context only if it has a tracer provider. The one here returns the parent for every new span, so
the trace has no gap where the gateway's spans would be.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from opentelemetry import trace
from opentelemetry.context import Context, attach, detach, get_current
from opentelemetry.propagate import extract, inject


class _PassThroughTracer(trace.NoOpTracer):
    def start_span(self, name: str, context: Context | None = None, *_: Any, **__: Any) -> trace.Span:
        del name
        return trace.NonRecordingSpan(trace.get_current_span(context).get_span_context())


class _PassThroughProvider(trace.TracerProvider):
    def get_tracer(self, *_: Any, **__: Any) -> trace.Tracer:
        return _PassThroughTracer()


def tracer_provider() -> trace.TracerProvider:
    """Return the provider of this process if it is instrumented, else one that only passes context on."""
    provider = trace.get_tracer_provider()
    is_unset = isinstance(provider, (trace.NoOpTracerProvider, trace.ProxyTracerProvider))
    return _PassThroughProvider() if is_unset else provider


@contextmanager
def continuing(headers: Mapping[str, str]) -> Iterator[None]:
    """Make the trace context of a worker's message the current one."""
    token = attach(extract(dict(headers), Context()) if headers else Context())
    try:
        yield
    finally:
        detach(token)


def current_headers() -> dict[str, str]:
    """Return the current trace context, for a message to a worker."""
    headers: dict[str, str] = {}
    if get_current():
        inject(headers)
    return headers
