"""Long decimals, bytes and NaN in requests and responses."""

import math
from decimal import Decimal

import pytest
from autogen_core import MessageContext, RoutedAgent, rpc
from pydantic import BaseModel

from tests.integration.http.servers import problem

PAY = "/agents/till/k/calls/Payment"


class Payment(BaseModel):
    amount: Decimal
    signature: bytes
    limit: float = math.inf


class Till(RoutedAgent):
    @rpc
    async def on_payment(self, message: Payment, ctx: MessageContext) -> Payment:
        return message.model_copy(update={"signature": message.signature + b"\x00"})


@pytest.fixture
async def client(serve, worker, cluster):
    await Till.register(worker, "till", lambda: Till("Takes payments"))
    server = await cluster.host()
    await server.wait_for_agents("till")
    return await serve(server, agents=["till"])


@pytest.mark.parametrize("headers", [{}, {"idempotency-key": "pay-1"}], ids=["call", "job"])
async def test_values_arrive_whole_in_both_directions(client, headers):
    headers = headers | {"content-type": "application/json"}
    response = await client.post(PAY, content='{"amount": 1234567890.123456789, "signature": "+/8="}', headers=headers)
    assert response.json() == {"amount": "1234567890.123456789", "signature": "+/8A", "limit": "inf"}


async def test_bytes_that_are_no_base64_are_refused(client):
    response = await client.post(PAY, json={"amount": 1, "signature": "Ann Smith"})
    assert problem(response) == (422, "invalid-request")
    assert response.json()["detail"].startswith("signature: expected Base64")
