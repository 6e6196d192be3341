"""What becomes of the events that other members report as failed. tests/dotnet/test_durable.py has C# itself."""

import json
from unittest import mock

import pytest

from tests.unit.protocol.vectors import FOLDER
from zmqagents.runtime.events.reported_failures import EVENT_FAILED, ReportedFailures

VECTORS = json.loads((FOLDER / "failures" / "reports.json").read_text(encoding="utf-8"))


@pytest.mark.parametrize("vector", VECTORS, ids=lambda vector: vector["name"])
async def test_reported_event_is_retried_or_a_dead_letter(vector):
    storage = mock.Mock(retry=mock.AsyncMock(), give_up=mock.Mock(return_value=[]))
    [handler] = ReportedFailures(storage).handlers()
    await handler.perform(EVENT_FAILED.decode_argument(json.dumps(vector["argument"]).encode()))
    [(name, (event, *_), _)] = storage.method_calls
    assert name == {"retry": "retry", "dead letter": "give_up"}[vector["result"]]
    assert (event.recipients, event.token) == (["mailer/ann"], vector["argument"]["token"])
