"""Plain JSON warns only of the values that it changes. tests/dotnet/test_dtos.py has the exchange with C#."""

import math
from dataclasses import dataclass
from decimal import Decimal

import pytest
from pydantic import Base64Bytes, BaseModel, Field

from zmqagents._logging import Log
from zmqagents.runtime.serialization import foreign_json
from zmqagents.runtime.serialization.content_types import JSON
from zmqagents.runtime.serialization.registry import PayloadRegistry


class Line(BaseModel):
    photo: bytes = b""
    seal: Base64Bytes = b""
    price: Decimal = Decimal(0)
    weight: float | None = None
    embedding: list[float] = []
    note_1: str = ""
    code_1: str = Field("", alias="code1")


@dataclass
class Parcel:
    lines: list[Line]


@pytest.fixture
def registry(monkeypatch):
    monkeypatch.setattr(foreign_json, "logger", Log())
    made = PayloadRegistry()
    made.add_class(Parcel)
    return made


@pytest.mark.parametrize(
    ("line", "field"),
    [
        ('"photo":"YWJjZA=="', "lines.photo"),
        ('"price":0.12345678901234567890', "lines.price"),
        ('"note1":"a"', "note_1"),
        ('"photo":"some text","seal":"YWJjZA=="', None),
        ('"price":"0.12345678901234567890","weight":0.12345678901234567890', None),
        ('"price":19.990000000000000000', None),
        ('"note_1":"note1","code1":"a"', None),
    ],
)
def test_reading_warns_once_of_a_changed_field(registry, caplog, line, field):
    for before in ("", "{},"):
        registry.decode("Parcel", JSON, f'{{"lines":[{before}{{{line}}}]}}'.encode())
    assert [record.args[0] for record in caplog.records] == ([field] if field else [])


@pytest.mark.parametrize("other_price", ["2", "0.1"])
def test_rounded_decimal_is_found_behind_an_embedding(registry, caplog, other_price):
    before = Line(embedding=[1 / 7] * 500, price=other_price).model_dump_json()
    registry.decode("Parcel", JSON, f'{{"lines":[{before},{{"price":0.10000000000000000001}}]}}'.encode())
    assert [record.args[0] for record in caplog.records] == ["lines.price"]


@pytest.mark.parametrize(
    ("line", "field"),
    [(Line(weight=math.nan), "weight"), (Line(seal=b"YWJjZA==", weight=1.5), None)],
)
def test_writing_warns_only_for_a_receiver_of_plain_json(registry, caplog, line, field):
    name, content_type, payload = registry.encode(line, {})
    registry.decode(name, content_type, bytes(payload))
    assert caplog.records == []

    registry.encode(line, {"*": [JSON]})
    assert [record.args[0] for record in caplog.records] == ([field] if field else [])
