"""Plain data is handled as a whole, whatever is beside it. These tests count calls; tools/bench has the times."""

import cProfile
import datetime as dt
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import pytest
from pydantic import BaseModel, SecretStr

from zmqagents.runtime.serialization.registry import NOT_SERIALIZABLE, PayloadRegistry
from zmqagents.runtime.serialization.sameness import forms_of, senders_forms


class Chunk(BaseModel):
    embedding: list[float]
    metadata: dict[str, Any]
    cost: Decimal | None


class Labelled(BaseModel):
    days: list[dt.date]
    labels: set[str]
    note: str = ""


@dataclass
class Table:
    rows: Any


def calls_in(work):
    work()  # which compiles the codecs
    with cProfile.Profile() as profile:
        work()
    return sum(entry.callcount for entry in profile.getstats())


@pytest.mark.parametrize(("beside", "cost"), [(dt.date(2026, 1, 2), None), ((1, 2), None), (None, Decimal("0.02"))])
def test_one_other_value_causes_no_call_for_each_float(beside, cost):
    floats = [number / 7 for number in range(5_000)]
    chunk = Chunk(embedding=floats, metadata={"copy": floats, "beside": beside}, cost=cost)
    payloads = PayloadRegistry()

    def deliver():
        received = payloads.decode(*payloads.encode(chunk, {}))
        forms_of(received, payloads)
        assert received == chunk

    assert calls_in(deliver) < len(floats)


def test_message_is_not_sorted_again_for_a_sender_with_the_same_class():
    message = Labelled(days=[dt.date(2026, 1, 2)] * 1_000, labels={"a", "b"})
    payloads = PayloadRegistry()
    payload = payloads.encode(message, {})

    assert calls_in(lambda: senders_forms(message, payload, payloads)) < len(message.days)


def test_logging_makes_no_call_for_each_row():
    rows = [{"id": number, "net": 8.5, "day": dt.date(2026, 1, 2)} for number in range(500)]
    chunk = Chunk(embedding=[0.5] * 500, metadata={"rows": rows}, cost=None)
    payloads = PayloadRegistry()

    assert calls_in(lambda: payloads.to_log_text(chunk)) < len(rows)
    assert payloads.to_log_text(chunk) == chunk.model_dump_json()


SECRET = SecretStr("hunter2")


@pytest.mark.parametrize(
    "last", [SECRET, {"id": SECRET}, {SECRET: 1}, {"id": {SECRET: 1}}, {"id": [(1, {SECRET})]}, Table([SECRET])]
)
def test_logging_masks_a_secret_among_plain_rows(last):
    text = PayloadRegistry().to_log_text(Table([{"id": 1}, {"id": 2}, last]))

    assert "**********" in text
    assert "hunter2" not in text


def test_logging_gives_up_on_rows_that_hold_themselves():
    rows = []
    rows += [{"siblings": rows}, {"siblings": rows}]

    assert PayloadRegistry().to_log_text(Table(rows)) == NOT_SERIALIZABLE
