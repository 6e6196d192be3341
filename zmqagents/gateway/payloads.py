"""Messages between AutoGen's gRPC protocol and a cluster. Payloads pass through as they are."""

from __future__ import annotations

from autogen_core import AgentId, TopicId
from autogen_ext.runtimes.grpc.protos.agent_worker_pb2 import AgentId as AgentIdMessage
from autogen_ext.runtimes.grpc.protos.agent_worker_pb2 import Message, Payload, RpcRequest, RpcResponse
from autogen_ext.runtimes.grpc.protos.cloudevent_pb2 import CloudEvent

from zmqagents.gateway.runtime import JSON, PROTOBUF, OpaquePayload
from zmqagents.gateway.tracing import current_headers
from zmqagents.runtime.api.serialization import wire_text

PYTHON_READS = JSON, PROTOBUF
DOTNET_READS = (PROTOBUF,)

# The attributes of events that AutoGen's workers read and write.
_CONTENT_TYPE, _TYPE_NAME = "datacontenttype", "dataschema"
_SENDER_TYPE, _SENDER_KEY = "agagentsendertype", "agagentsenderkey"
_KIND, _PUBLISH = "agmsgkind", "publish"

_NO_SENDER = AgentId("unknown", "unknown")
"""What a worker in Python writes if an event has no sender."""


def agent_id(message: AgentIdMessage) -> AgentId:
    """Convert an agent id from its gRPC form. Raises ValueError if AutoGen allows no such id."""
    return AgentId(message.type, message.key)


# -- calls -----------------------------------------------------------------------------------------------------


def request_to_worker(request_id: str, recipient: AgentId, message: OpaquePayload, sender: AgentId | None) -> bytes:
    """Encode a call of an agent of the worker."""
    request = RpcRequest(
        request_id=request_id,
        target=AgentIdMessage(type=recipient.type, key=recipient.key),
        payload=_payload(message),
        metadata=current_headers(),
    )
    if sender is not None:
        request.source.type, request.source.key = sender.type, sender.key
    return Message(request=request).SerializeToString()


def response_to_worker(request_id: str, result: OpaquePayload) -> bytes:
    """Encode the response to a call that the worker has made."""
    response = RpcResponse(request_id=request_id, payload=_payload(result), metadata=current_headers())
    return Message(response=response).SerializeToString()


def error_to_worker(request_id: str, error: BaseException) -> bytes:
    """Encode the failure of a call that the worker has made. AutoGen raises the text as an ``Exception``."""
    text = wire_text(f"{type(error).__name__}: {error}")
    response = RpcResponse(request_id=request_id, error=text, metadata=current_headers())
    return Message(response=response).SerializeToString()


def read_payload(payload: Payload) -> OpaquePayload:
    """Convert the payload of a call or a response from its gRPC form."""
    return OpaquePayload(payload.data_type, payload.data_content_type, payload.data)


def _payload(message: OpaquePayload) -> Payload:
    return Payload(data_type=message.type_name, data_content_type=message.data_content_type, data=message.payload)


# -- events ----------------------------------------------------------------------------------------------------


def event_to_worker(message: OpaquePayload, topic: TopicId, sender: AgentId | None, message_id: str) -> bytes:
    """Encode an event. The worker finds its subscribed agents by itself."""
    event = CloudEvent(id=message_id, spec_version="1.0", type=topic.type, source=topic.source)
    attributes = {_CONTENT_TYPE: message.data_content_type, _TYPE_NAME: message.type_name, _KIND: _PUBLISH}
    if sender is not None:
        attributes |= {_SENDER_TYPE: sender.type, _SENDER_KEY: sender.key}
    for name, text in (current_headers() | attributes).items():
        event.attributes[name].ce_string = text
    if message.data_content_type == PROTOBUF:
        event.proto_data.ParseFromString(message.payload)
    else:
        event.binary_data = message.payload
    return Message(cloudEvent=event).SerializeToString()


def attributes_of(event: CloudEvent) -> dict[str, str]:
    """Return the event's string attributes, which include its trace context."""
    return {name: event.attributes[name].ce_string for name in list(event.attributes)}


def read_event(event: CloudEvent) -> tuple[OpaquePayload, TopicId, AgentId | None]:
    """Return the message, topic and sender of an event. Raises ValueError if one of them is invalid."""
    attributes = attributes_of(event)
    sender = None
    if _SENDER_TYPE in attributes:
        sender = AgentId(attributes[_SENDER_TYPE], attributes.get(_SENDER_KEY, ""))
    kind = event.WhichOneof("data")
    if kind == "proto_data":
        content_type, payload = PROTOBUF, event.proto_data.SerializeToString()
    else:
        content_type = attributes.get(_CONTENT_TYPE, JSON)
        payload = event.text_data.encode() if kind == "text_data" else event.binary_data
    type_name = attributes.get(_TYPE_NAME) or event.proto_data.type_url.rpartition("/")[2]
    message = OpaquePayload(type_name, content_type, payload)
    return message, TopicId(event.type, event.source), None if sender == _NO_SENDER else sender
