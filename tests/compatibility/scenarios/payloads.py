"""Messages for which later releases write more than 0.1.0 did, in each serializer."""

import ast
import sys
from dataclasses import dataclass
from typing import Annotated, Any

from pydantic import AfterValidator, BaseModel

from tests.compatibility.stored.scene import releases_from
from zmqagents import CborSerializer, MsgpackSerializer

RELEASES = releases_from("0.1.0")
HAS_STORE = False


class Patch(BaseModel, extra="forbid"):
    name: str | None = None


class Order(BaseModel):
    patches: list[Patch]
    receipt: Annotated[bytes, AfterValidator(lambda value: value)] = b"paid"
    anything: Any = None


@dataclass
class Ticket:
    patch: Patch
    price: float

    def __post_init__(self):
        self.price = abs(self.price)


MESSAGES = [Patch(), Order(patches=[Patch()]), Order(patches=[], anything={7: (b"\xff",)}), Ticket(Patch(), 1.5)]


def cases():
    package = sys.modules[MsgpackSerializer.__module__.rpartition(".")[0]]  # its name differs between releases
    kinds = package.TaggedJsonSerializer, MsgpackSerializer, CborSerializer
    return [(kind(type(message)), message) for message in MESSAGES for kind in kinds]


async def begin(scene):
    (scene.folder / "payloads").write_text(repr([serializer.serialize(message) for serializer, message in cases()]))


async def finish(scene):
    payloads = ast.literal_eval((scene.folder / "payloads").read_text())
    for (serializer, message), payload in zip(cases(), payloads, strict=True):
        assert serializer.deserialize(payload) == message, payload
