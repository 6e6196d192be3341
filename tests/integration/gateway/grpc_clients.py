"""Raw clients of AutoGen's gRPC protocol, which imitate its .NET runtime or violate the protocol."""

from __future__ import annotations

import contextlib
import uuid
from typing import Any

import grpc
from autogen_ext.runtimes.grpc.protos import agent_worker_pb2 as pb2
from google.protobuf.any_pb2 import Any as AnyMessage
from google.protobuf.message import Message
from google.protobuf.wrappers_pb2 import StringValue

from tests.support.clusters import within

_PATH = "/agents.AgentRpc/"
PROTOBUF = "application/x-protobuf"


class Client:
    """One connection, which sends and receives bytes."""

    def __init__(
        self, address: str, client_id: str | None = None, certificate: bytes | None = None, **metadata: str
    ) -> None:
        """``metadata`` goes with each call; underscores in names stand for hyphens.

        With the gateway's ``certificate``, it connects by TLS.
        """
        self.client_id = str(uuid.uuid4()) if client_id is None else client_id
        given = {name.replace("_", "-"): text for name, text in metadata.items()}
        agent = given.pop("user-agent", "")
        self._metadata = tuple({"client-id": self.client_id, **given}.items())
        options = [("grpc.secondary_user_agent", agent)]
        if certificate is None:
            self._channel = grpc.aio.insecure_channel(address, options=options)
        else:
            self._channel = grpc.aio.secure_channel(address, grpc.ssl_channel_credentials(certificate), options=options)
        self._stream: Any = None

    async def open(self) -> None:
        """Open the channel for messages. If that is refused, ``read`` raises grpc.aio.AioRpcError."""
        self._stream = self._channel.stream_stream(f"{_PATH}OpenChannel")(metadata=self._metadata)
        with contextlib.suppress(grpc.aio.AioRpcError):  # a refusal may come before this returns, or after
            await within(self._stream.wait_for_connection())

    async def ask(self, method: str, request: Message) -> bytes:
        """Call another method of the service, and return its encoded response."""
        call = self._channel.unary_unary(f"{_PATH}{method}", request_serializer=type(request).SerializeToString)
        return bytes(await within(call(request, metadata=self._metadata)))

    async def write(self, raw: bytes) -> None:
        """Send a message."""
        await within(self._stream.write(raw))

    async def read(self) -> pb2.Message:
        """The next message. Raises grpc.aio.AioRpcError if the gateway has ended the connection."""
        raw = await within(self._stream.read())
        assert raw is not grpc.aio.EOF
        return pb2.Message.FromString(raw)

    async def close(self) -> None:
        """Hang up."""
        await self._channel.close()


class DotnetClient(Client):
    """Sends what Microsoft.AutoGen.Core.Grpc sends, and reads no more than it reads.

    Its messages are Protobuf in an ``Any``, under their full names; requests have GUIDs; a source is optional. It
    can't take an answer without a payload, nor an event without ``proto_data``: it would reconnect.
    """

    def __init__(self, address: str, client_id: str | None = None) -> None:
        super().__init__(
            address, client_id, user_agent="grpc-dotnet/2.67.0 (.NET 8.0.11; CLR 8.0.11; net8.0; linux; x64)"
        )

    async def register(self, agent_type: str, topic_type: str) -> None:
        """Host a type and subscribe it."""
        await self.ask("RegisterAgent", pb2.RegisterAgentTypeRequest(type=agent_type))
        subscription = pb2.Subscription(
            id=str(uuid.uuid4()), typeSubscription=pb2.TypeSubscription(topic_type=topic_type, agent_type=agent_type)
        )
        await self.ask("AddSubscription", pb2.AddSubscriptionRequest(subscription=subscription))

    async def call(self, agent_type: str, text: str) -> str:
        """Call an agent with a text, and return the text of its response."""
        request_id = await self.start_call(agent_type, text)
        response = (await self.read()).response
        assert response.request_id == request_id
        return _text(response.payload)

    async def start_call(self, agent_type: str, text: str) -> str:
        """Call an agent; returns the id of the request."""
        request = pb2.RpcRequest(request_id=str(uuid.uuid4()), payload=_payload(text))
        request.target.type, request.target.key = agent_type, "default"
        await self.write(pb2.Message(request=request).SerializeToString())
        return str(request.request_id)

    async def serve(self) -> str:
        """Answer one call with its text in capitals; returns the text."""
        request = (await self.read()).request
        text = _text(request.payload)
        response = pb2.RpcResponse(request_id=request.request_id, payload=_payload(text.upper()))
        await self.write(pb2.Message(response=response).SerializeToString())
        return text

    async def publish(self, topic_type: str, text: str) -> None:
        """Publish an event."""
        event = pb2.Message().cloudEvent
        event.id, event.spec_version, event.type, event.source = str(uuid.uuid4()), "1.0", topic_type, "default"
        event.proto_data.Pack(StringValue(value=text))
        attributes = {
            "datacontenttype": PROTOBUF,
            "dataschema": StringValue.DESCRIPTOR.full_name,
            "agagentsendertype": "dotnet",
            "agagentsenderkey": "default",
            "agmsgkind": "publish",
        }
        for name, value in attributes.items():
            event.attributes[name].ce_string = value
        await self.write(pb2.Message(cloudEvent=event).SerializeToString())

    async def hear(self) -> str:
        """The text of the next event."""
        event = (await self.read()).cloudEvent
        assert event.attributes["dataschema"].ce_string == StringValue.DESCRIPTOR.full_name
        return _unpacked(event.proto_data)


def _payload(text: str) -> pb2.Payload:
    packed = AnyMessage()
    packed.Pack(StringValue(value=text))
    return pb2.Payload(
        data_type=StringValue.DESCRIPTOR.full_name, data_content_type=PROTOBUF, data=packed.SerializeToString()
    )


def _text(payload: pb2.Payload) -> str:
    assert payload.data_type == StringValue.DESCRIPTOR.full_name
    assert payload.data_content_type == PROTOBUF
    return _unpacked(AnyMessage.FromString(payload.data))


def _unpacked(packed: AnyMessage) -> str:
    message = StringValue()
    assert packed.Unpack(message)
    return message.value
