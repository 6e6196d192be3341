"""The statistics of a process for Prometheus, at an address of its own (extra ``prometheus``)."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from typing import Any

from zmqagents._extras import install_hint
from zmqagents._platform.forking import close_in_children, tcp_sockets
from zmqagents.errors import ConfigError
from zmqagents.runtime.telemetry.metrics import Durations, Metric, MetricKind, metrics_of
from zmqagents.runtime.telemetry.stats import BOUNDS_S, Stats

logger = logging.getLogger("zmqagents")

_UNITS = {"s": "seconds", "By": "bytes"}


class PrometheusPage:
    """Serves the metrics until ``close``. ``take`` is called in a thread, and raises TimeoutError if it takes long."""

    def __init__(self, address: str, take: Callable[[], Stats]) -> None:
        """Raises ConfigError if prometheus_client is missing. A port in use is only logged, so agents still run."""
        try:
            from prometheus_client import CollectorRegistry, start_http_server  # noqa: PLC0415 - an extra
        except ImportError:
            raise ConfigError(
                f"metrics={address!r} needs the package prometheus_client; {install_hint('prometheus')}"
            ) from None
        self._take = take
        self._server: Any = None
        self.url = ""
        """Empty if the port was in use."""
        registry = CollectorRegistry(auto_describe=False)
        registry.register(self)
        host, _, port = address.rpartition(":")
        try:
            self._server, _ = start_http_server(int(port), host.strip("[]"), registry)
        except OSError as error:
            why = error.strerror or error
            logger.warning("no metrics at %s: %s. Give each process its own port", address, why)
            return
        close_in_children(self, PrometheusPage._descriptors)
        self.url = f"http://{host}:{self._server.server_port}/metrics"
        logger.info("metrics at %s", self.url)

    def close(self) -> None:
        """Free the port."""
        if self._server is not None:
            self._server.shutdown()
            self._server.server_close()
            self._server = None

    def _descriptors(self) -> list[int]:
        return [] if self._server is None else tcp_sockets([self._server.server_address])

    def collect(self) -> Iterator[Any]:
        """See prometheus_client's Collector. While the event loop is blocked, only that fact is reported."""
        from prometheus_client.core import GaugeMetricFamily  # noqa: PLC0415 - an extra

        try:
            stats = self._take()
        except TimeoutError:
            stats = None
        blocked = "1 while the event loop is blocked; no other metrics are reported then."
        yield GaugeMetricFamily("zmqagents_event_loop_blocked", blocked, int(stats is None))
        if stats is not None:
            about = GaugeMetricFamily("target", "This process.", labels=["service_instance_id", "host_name", "version"])
            about.name = "target_info"
            about.add_metric([stats.process, stats.host, stats.version], 1)
            yield about
            yield from map(_family, metrics_of(stats))


def _family(metric: Metric) -> Any:
    from prometheus_client.core import (  # noqa: PLC0415 - an extra
        CounterMetricFamily,
        GaugeMetricFamily,
        HistogramMetricFamily,
    )

    families = {
        MetricKind.COUNTER: CounterMetricFamily,
        MetricKind.GAUGE: GaugeMetricFamily,
        MetricKind.HISTOGRAM: HistogramMetricFamily,
    }
    names = list(dict.fromkeys(name for attributes in metric.values for name, _ in attributes))
    unit = _UNITS.get(metric.unit, "")
    family = families[metric.kind](_plain(metric.name), metric.text, labels=list(map(_plain, names)), unit=unit)
    for attributes, value in metric.values.items():
        given = dict(attributes)
        labels = [given.get(name, "") for name in names]
        if isinstance(value, Durations):
            family.add_metric(labels, buckets=_cumulative(value), sum_value=value.total_s)
        else:
            family.add_metric(labels, value)
    return family


def _plain(name: str) -> str:
    return name.replace(".", "_")


def _cumulative(times: Durations) -> list[tuple[str, int]]:
    found = []
    count = 0
    for bound, more in zip([*map(str, BOUNDS_S), "+Inf"], times.buckets, strict=True):
        count += more
        found.append((bound, count))
    return found
