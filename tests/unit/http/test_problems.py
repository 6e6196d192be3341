"""The HTTP status of an error that has come from another process."""

import pytest

from zmqagents.errors import StateError
from zmqagents.http.problems import problem_of
from zmqagents.protocol.wire.frames import ErrorCode
from zmqagents.runtime.serialization.exceptions import ExceptionRegistry


@pytest.mark.parametrize(
    ("error", "status"),
    [
        pytest.param(StateError("in any words", lacks_jobs=True), 501, id="without jobs"),
        pytest.param(StateError("the store is down"), 503, id="outage"),
    ],
)
def test_state_error_tells_a_host_without_jobs_from_an_outage(error, status):
    registry = ExceptionRegistry()
    received = registry.decode(registry.encode(1, ErrorCode.RAISED, error), "worker-1")
    assert problem_of(received).status == status
