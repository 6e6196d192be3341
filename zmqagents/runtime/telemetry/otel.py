"""The statistics of a process for OpenTelemetry's SDK (extra ``otel``)."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable

from zmqagents._extras import importing_extra
from zmqagents._version import __version__
from zmqagents.runtime.telemetry.metrics import Durations, Metric, MetricKind, metrics_of
from zmqagents.runtime.telemetry.stats import BOUNDS_S, Stats

with importing_extra("otel"):
    from opentelemetry.sdk.metrics import export as sdk
    from opentelemetry.sdk.metrics.export import MetricProducer  # an older SDK lacks it
    from opentelemetry.sdk.util.instrumentation import InstrumentationScope

_CUMULATIVE = sdk.AggregationTemporality.CUMULATIVE


class StatsProducer(MetricProducer):
    """Samples the statistics whenever a reader collects. ``take`` returns None before the runtime starts."""

    def __init__(self, take: Callable[[float], Stats | None]) -> None:
        """Sample with ``take``, which any thread may call, and which raises TimeoutError after the given seconds."""
        self._take = take

    def produce(self, timeout_millis: float = 10_000) -> Iterable[sdk.ScopeMetrics]:
        """Yield the metrics that have values."""
        stats = self._take(timeout_millis / 1_000)
        if stats is None:
            return
        times = stats.started_ms * 1_000_000, time.time_ns()
        metrics = [_metric(metric, times) for metric in metrics_of(stats) if metric.values]
        yield sdk.ScopeMetrics(InstrumentationScope("zmqagents", __version__), metrics, "")


def _metric(metric: Metric, times: tuple[int, int]) -> sdk.Metric:
    data: sdk.Sum | sdk.Gauge | sdk.Histogram
    if metric.kind is MetricKind.HISTOGRAM:
        data = sdk.Histogram([*_histograms(metric, times)], _CUMULATIVE)
    else:
        points = [
            sdk.NumberDataPoint(dict(attributes), *times, value)
            for attributes, value in metric.values.items()
            if not isinstance(value, Durations)
        ]
        data = sdk.Gauge(points) if metric.kind is MetricKind.GAUGE else sdk.Sum(points, _CUMULATIVE, is_monotonic=True)
    return sdk.Metric(metric.name, metric.text, metric.unit, data)


def _histograms(metric: Metric, times: tuple[int, int]) -> Iterable[sdk.HistogramDataPoint]:
    for attributes, value in metric.values.items():
        if isinstance(value, Durations):
            yield sdk.HistogramDataPoint(
                dict(attributes),
                *times,
                count=value.count,
                sum=value.total_s,
                bucket_counts=value.buckets,
                explicit_bounds=BOUNDS_S,
                min=None,
                max=None,
            )
