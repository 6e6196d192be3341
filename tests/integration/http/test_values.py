"""Long decimals, bytes and NaN in requests and responses."""

import math
from decimal import Decimal

import pytest
from autogen_core import DefaultInterventionHandler, MessageContext, RoutedAgent, rpc
from pydantic import BaseModel

from tests.integration.http.servers import problem
from zmqagents import JsonSerializer, MsgpackSerializer
from zmqagents.runtime.serialization.registry import PayloadRegistry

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


class Redactor(DefaultInterventionHandler):
    async def on_response(self, message, *, sender, recipient):
        return message.model_copy(update={"signature": b""})


@pytest.mark.parametrize(
    ("serializer", "handlers", "is_decoded", "signature"),
    [
        (JsonSerializer, [], False, "AA=="),
        (MsgpackSerializer, [], True, "AA=="),
        (JsonSerializer, [Redactor()], True, ""),
    ],
    ids=["json", "msgpack", "intervened"],
)
async def test_server_with_the_class_decodes_a_response_only_if_it_has_to(
    serve, worker, cluster, monkeypatch, *, serializer, handlers, is_decoded, signature
):
    await Till.register(worker, "till", lambda: Till("Takes payments"))
    worker.add_message_serializer(serializer(Payment))
    server = cluster.make(intervention_handlers=handlers)
    server.add_message_serializer(serializer(Payment))
    await server.start()
    await server.wait_for_agents("till")
    client = await serve(server, agents=["till"])
    decoded, decode = [], PayloadRegistry.decode_response

    def noting(payloads, name, *arguments):
        decoded.append(name)
        return decode(payloads, name, *arguments)

    monkeypatch.setattr(PayloadRegistry, "decode_response", noting)
    response = await client.post(PAY, json={"amount": 1, "signature": ""})
    assert response.json() == {"amount": "1", "signature": signature, "limit": "inf"}
    assert ("Payment" in decoded) is is_decoded
