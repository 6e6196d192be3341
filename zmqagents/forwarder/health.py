"""``GET /healthz`` for probes and ``GET /metrics`` for Prometheus."""

from __future__ import annotations

from collections.abc import Callable
from http import HTTPStatus

from zmqagents._http import HttpServer, Response, probe_response
from zmqagents._version import __version__
from zmqagents.forwarder.metrics import ForwarderStatus, exposition


class HealthServer(HttpServer):
    """Serves the status of a forwarder."""

    def __init__(self, status: Callable[[], ForwarderStatus]) -> None:
        super().__init__({"/healthz": self._health, "/metrics": self._metrics})
        self._status = status

    def _metrics(self) -> Response:
        return HTTPStatus.OK, "text/plain; version=0.0.4; charset=utf-8", exposition(self._status()).encode()

    def _health(self) -> Response:
        relay, uptime_s, *_ = self._status()
        state = {
            "status": "draining" if relay.draining else "ok",
            "attached": len(relay.attached),
            "uptime_s": round(uptime_s, 3),
            "version": __version__,
        }
        return probe_response(state, ok=not relay.draining)
