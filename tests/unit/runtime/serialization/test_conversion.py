"""Dataclass fields that contradict their annotations are converted."""

import enum
from dataclasses import dataclass, make_dataclass
from datetime import date, datetime
from decimal import Decimal
from typing import Any, Literal
from uuid import UUID

import pytest

from zmqagents import MsgpackSerializer, SerializationError
from zmqagents.runtime.serialization.registry import PayloadRegistry

ID = UUID(int=5)


class Status(enum.Enum):
    PAID = "paid"


@dataclass
class Line:
    price: Decimal
    more: Line | None = None


def received(message):
    registry = PayloadRegistry()
    return registry.decode(*registry.encode(message, {}))


def holding(annotation, value):
    return make_dataclass("Order", [("value", annotation)])(value)


@pytest.mark.parametrize(
    ("annotation", "sent", "expected"),
    [
        (datetime, "2026-01-02T03:04:05", datetime(2026, 1, 2, 3, 4, 5)),  # noqa: DTZ001
        (date | None, "2026-01-02", date(2026, 1, 2)),
        (UUID, str(ID), ID),
        (Status, "paid", Status.PAID),
        (Decimal, 0, Decimal(0)),
        (Decimal, 1.1, Decimal("1.1")),
        (bytes, "/w==", b"\xff"),
        (str, Status.PAID, "paid"),
        (int | str, Status.PAID, "paid"),
        (Literal["paid"], Status.PAID, "paid"),
        (dict[str, int], {17: 1}, {"17": 1}),
        (dict[int, Status], {"17": "paid"}, {17: Status.PAID}),
        (dict[UUID, int], {str(ID): 1}, {ID: 1}),
        (list[int], range(2), [0, 1]),
        (dict[str, Any], Line(Decimal(3)), {"price": Decimal(3), "more": None}),
        (list[Line], [Line(3)], [Line(Decimal(3))]),
        (tuple[Status, Any], ("paid", {1, 2}), (Status.PAID, {1, 2})),
        (dict[str, Any], {7: (b"x",)}, {"7": (b"x",)}),
    ],
)
def test_value_arrives_as_declared(annotation, sent, expected):
    message = holding(annotation, sent)
    serializer = MsgpackSerializer(type(message))
    assert repr(received(message).value) == repr(expected)
    assert repr(serializer.deserialize(serializer.serialize(message)).value) == repr(expected)
    assert message.value is sent


@pytest.mark.parametrize(("annotation", "sent"), [(set[str], ["a"]), (str, ID), (list[int], (1,))])
def test_value_that_can_be_sent_as_it_is_is_not_converted(annotation, sent, caplog):
    assert repr(received(holding(annotation, sent)).value) == repr(sent)
    assert not caplog.records


@pytest.mark.parametrize(
    ("annotation", "sent"),
    [(datetime, "soon"), (datetime, 5), (Status, "lost"), (int, "5"), (dict[str, int], {7: 1, "7": 2})],
)
def test_value_that_cannot_be_converted_is_refused_with_its_field(annotation, sent):
    with pytest.raises(SerializationError, match="serialized: value"):
        received(holding(annotation, sent))


def test_deeply_nested_failure_is_not_retried_at_each_level():
    line = Line("free")
    for _ in range(60):
        line = Line(Decimal(1), line)
    with pytest.raises(SerializationError, match=r"more\.price"):
        received(line)


def test_each_field_is_logged_once_without_its_value(caplog):
    order = make_dataclass("Order", [("id", UUID), ("status", Status), ("note", str)])
    for _ in range(2):
        received(order(str(ID), "paid", ""))
    assert [message.split()[2].rpartition(".")[2] for message in caplog.messages] == ["id", "status"]
    assert str(ID) not in caplog.text
