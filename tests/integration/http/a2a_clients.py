"""The A2A SDK's client, and what a reader makes of its streams."""

import uuid

from a2a.client import ClientConfig, ClientFactory
from a2a.types import a2a_pb2 as pb

STATE = {name.removeprefix("TASK_STATE_"): number for name, number in pb.TaskState.items()}


async def connect(client, binding="JSONRPC", name="support"):
    config = ClientConfig(httpx_client=client, supported_protocol_bindings=[binding])
    return await ClientFactory(config).create_from_url(f"{client.base_url}/a2a/{name}")


def message(*parts, **fields):
    parts = [pb.Part(text=part) if isinstance(part, str) else part for part in parts]
    fields.setdefault("message_id", uuid.uuid4().hex)
    return pb.SendMessageRequest(message=pb.Message(role=pb.Role.ROLE_USER, parts=parts, **fields))


class TaskTracker:
    def __init__(self):
        self.states, self.chunks, self.messages, self.artifacts = [], [], [], {}

    @property
    def text(self):
        return "".join(self.artifacts.values())

    def apply(self, event):
        kind = event.WhichOneof("payload")
        if kind == "artifact_update":
            artifact = event.artifact_update.artifact
            self.chunks.append(artifact.parts[0].text)
            earlier = self.artifacts[artifact.artifact_id] if event.artifact_update.append else ""
            self.artifacts[artifact.artifact_id] = earlier + self.chunks[-1]
            return
        if kind == "task":
            self.id, self.context_id = event.task.id, event.task.context_id
            self.artifacts.update({one.artifact_id: one.parts[0].text for one in event.task.artifacts})
        self.status = getattr(event, kind).status
        if self.status.HasField("message"):
            self.messages.append(self.status.message)
        self.states.append(pb.TaskState.Name(self.status.state).removeprefix("TASK_STATE_"))

    async def read(self, events, until=None):
        async for event in events:
            self.apply(event)
            if self.text == until:
                break
        return self
