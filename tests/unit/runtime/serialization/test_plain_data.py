"""Plain data is handled as a whole, whatever is beside it. These tests count calls; tools/bench has the times."""

import cProfile
import datetime as dt
from decimal import Decimal
from typing import Any

import pytest
from pydantic import BaseModel

from zmqagents.runtime.serialization.registry import PayloadRegistry
from zmqagents.runtime.serialization.sameness import forms_of, senders_forms


class Chunk(BaseModel):
    embedding: list[float]
    metadata: dict[str, Any]
    cost: Decimal | None


class Labelled(BaseModel):
    days: list[dt.date]
    labels: set[str]
    note: str = ""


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
