"""Messages for which later versions write more than 0.1.0 did. As a program, a release reads and rewrites them."""

import ast
import sys
from dataclasses import dataclass
from typing import Annotated, Any

from pydantic import AfterValidator, BaseModel

from zmqagents import CborSerializer, MsgpackSerializer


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


def cases(tagged_json):
    return [(kind(type(one)), one) for one in MESSAGES for kind in (tagged_json, MsgpackSerializer, CborSerializer)]


if __name__ == "__main__":
    package = sys.modules[MsgpackSerializer.__module__.rpartition(".")[0]]  # its name differs between releases
    rewritten = []
    for (serializer, message), payload in zip(
        cases(package.TaggedJsonSerializer), ast.literal_eval(sys.argv[1]), strict=True
    ):
        assert serializer.deserialize(payload) == message, payload
        rewritten.append(serializer.serialize(message))
    sys.stdout.write(repr(rewritten))
