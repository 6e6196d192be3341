"""The runner's liveness and readiness probes."""

from __future__ import annotations

from collections.abc import Sequence

from zmqagents._http import Pages, Response, probe_response
from zmqagents.runner.process import WorkerProcess
from zmqagents.runner.supervisor import Supervisor


def health_pages(supervisor: Supervisor) -> Pages:
    """Return the pages of the liveness and readiness probes.

    ``/healthz`` fails while a worker's event loop is stuck, ``/readyz`` while too few workers are ready.
    """

    def liveness() -> Response:
        workers = supervisor.workers
        return _response(workers, ok=all(worker.state != "unresponsive" for worker in workers))

    def readiness() -> Response:
        workers = supervisor.workers
        return _response(workers, ok=sum(worker.state == "ready" for worker in workers) >= supervisor.slots.workers)

    return {"/healthz": liveness, "/readyz": readiness}


def _response(workers: Sequence[WorkerProcess], *, ok: bool) -> Response:
    details = [
        {"id": worker.instance_id, "pid": worker.pid, "state": worker.state, "problems": worker.report.problems}
        for worker in workers
    ]
    return probe_response({"status": "ok" if ok else "unavailable", "workers": details}, ok=ok)
