"""Writes messages with time zones and a step's result, or prints what a release makes of those that were written."""

import ast
import sys
from dataclasses import dataclass
from datetime import datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any
from zoneinfo import ZoneInfo

from pydantic import AfterValidator, BaseModel, RootModel

from zmqagents import CborSerializer, MsgpackSerializer
from zmqagents.runtime.durable.store.storage import Codec
from zmqagents.runtime.serialization.exceptions import ExceptionRegistry
from zmqagents.runtime.serialization.registry import PayloadRegistry
from zmqagents.runtime.serialization.sameness import forms_of

NINE = datetime(2027, 3, 27, 9, tzinfo=ZoneInfo("Europe/Berlin"))
Cents = Annotated[int, AfterValidator(lambda euros: euros * 100)]


@dataclass
class Slot:
    at: datetime
    length: timedelta
    prices: dict[int, Decimal]
    data: bytes


class Booking(BaseModel):
    at: datetime
    anything: Any = None


class Price(BaseModel):
    amount: Cents


MESSAGES = [
    Slot(NINE, timedelta(1, 2, 3), {1: Decimal("1.50")}, b"\xff"),
    Booking(at=NINE),
    Booking(at=NINE, anything=1),
    Booking(at=NINE, anything={"a": (NINE,), "b": {"x", "y"}}),
]
RESULTS = [Price(amount=5), RootModel[Cents](5), [NINE]]


def cases():
    for kind in (None, MsgpackSerializer, CborSerializer):
        for message in MESSAGES:
            payloads = PayloadRegistry()
            payloads.add_class(type(message))
            payloads.add([] if kind is None else kind(type(message)))
            yield payloads, message


if __name__ == "__main__":
    action, path = sys.argv[1], Path(sys.argv[2])
    codec = Codec(PayloadRegistry(), ExceptionRegistry(), 1 << 20)
    if action == "write":
        messages = [payloads.encode(message, {}) for payloads, message in cases()]
        path.write_text(repr((messages, [codec.encode_own(result)[0] for result in RESULTS])))
    else:
        messages, results = ast.literal_eval(path.read_text())
        for (payloads, message), payload in zip(cases(), messages, strict=True):
            decoded = payloads.decode(*payload)
            forms = forms_of(message, payloads), forms_of(decoded, payloads, payload)
            sys.stdout.write(f"{decoded == message} {forms}\n")
        sys.stdout.write(repr([codec.decode_own(payload, "__main__") for payload in results]))
