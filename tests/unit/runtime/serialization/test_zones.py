"""A time keeps its ``ZoneInfo``, and its message keeps its identity."""

import json
from collections import OrderedDict, deque
from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Annotated, Any, NamedTuple
from zoneinfo import ZoneInfo

import pytest
from autogen_agentchat.messages import StructuredMessage
from pydantic import AfterValidator, AwareDatetime, BaseModel, RootModel
from typing_extensions import TypedDict

from tests.support.library_values import invoice
from tests.unit.runtime.serialization.test_fidelity import PLAIN_ONLY, in_dataclass, in_model
from tests.unit.runtime.serialization.test_validators import FORMATS, arrived, registry_for
from zmqagents.agentchat import wire
from zmqagents.protocol.wire.attached import MIN_BYTES, Attached
from zmqagents.runtime.serialization.content_types import JSON
from zmqagents.runtime.serialization.registry import PayloadRegistry
from zmqagents.runtime.serialization.sameness import are_equal_payloads, forms_of
from zmqagents.runtime.serialization.tagged.compiler import simplified

BERLIN = ZoneInfo("Europe/Berlin")
NINE = datetime(2027, 3, 27, 9, tzinfo=BERLIN)
FIXED = NINE.replace(tzinfo=timezone(timedelta(hours=1)))


class Booking(BaseModel, frozen=True):
    at: datetime
    note: str = ""


@dataclass(frozen=True, slots=True)
class Slot:
    at: datetime
    length: timedelta = timedelta(days=1, microseconds=1)
    price: Decimal = Decimal("1.50")
    data: bytes = b"\xff"


class Span(NamedTuple):
    start: datetime


class Entry(TypedDict):
    at: datetime


class Open(BaseModel, extra="allow"):
    pass


VALUES = [
    (datetime, NINE),
    (datetime, datetime(2027, 10, 31, 2, 30, tzinfo=BERLIN)),
    (datetime, datetime(2027, 10, 31, 2, 30, fold=1, tzinfo=BERLIN)),
    (datetime, datetime(2027, 3, 28, 2, 30, tzinfo=BERLIN)),  # which the clocks skip
    (datetime, datetime(1880, 1, 1, tzinfo=BERLIN)),  # with seconds in its offset
    (datetime | None, NINE.replace(tzinfo=ZoneInfo("Europe/London"))),
    (datetime | str, NINE),
    (AwareDatetime, NINE),
    (Annotated[datetime, AfterValidator(lambda at: at.astimezone(BERLIN))], NINE),
    (time, time(9, tzinfo=BERLIN)),
    (list[datetime], [NINE, NINE.replace(tzinfo=ZoneInfo("Europe/Paris"))]),
    (tuple[int, datetime], (1, NINE)),
    (frozenset[datetime], frozenset({NINE})),
    (set[Booking], {Booking(at=NINE)}),
    (dict[datetime, datetime], {NINE: NINE}),
    (OrderedDict[str, datetime], OrderedDict(a=NINE)),
    (deque[datetime], deque([NINE])),
    (Span, Span(NINE)),
    (Entry, {"at": NINE}),
    (Slot, Slot(NINE)),
    (RootModel[list[datetime]], RootModel[list[datetime]]([NINE])),
    (Open, Open(at=NINE)),
    (Any, {"a": [(NINE,), Booking(at=NINE), Slot(NINE)]}),
]


@pytest.mark.parametrize("serializer", FORMATS)
@pytest.mark.parametrize("holder", [in_dataclass, in_model])
@pytest.mark.parametrize(("annotation", "value"), VALUES)
def test_time_arrives_with_its_zone(annotation, value, holder, serializer):
    assert repr(arrived(holder(annotation, value), serializer).value) == repr(value)


@pytest.mark.parametrize("message", [[NINE], (NINE,), {"at": NINE}, Slot(NINE), Booking(at=NINE)], ids=repr)
def test_message_arrives_with_its_zone(message):
    assert repr(arrived(message)) == repr(message)


class Strict(BaseModel, extra="forbid"):
    at: datetime


@pytest.mark.parametrize("serializer", FORMATS[1:])
@pytest.mark.parametrize("make", [lambda at: Strict(at=at), lambda at: Open(at=at), RootModel[datetime]])
def test_model_that_takes_no_unknown_field_keeps_its_zone_with_a_binary_format(make, serializer):
    sender, receiver = (registry_for(make(NINE), serializer) for _ in range(2))
    assert repr(receiver.decode(*sender.encode(make(NINE), {}))) == repr(make(NINE))
    assert sender.encode(make(FIXED), {})[1] == serializer.data_content_type
    assert sender.encode(make(NINE), {"*": [serializer.data_content_type]})[1] == serializer.data_content_type


def test_zones_leave_the_rest_of_a_message_alone():
    assert arrived(Booking(at=NINE)).model_fields_set == {"at"}
    assert arrived(invoice(sent_at=NINE)).sent_at.tzinfo is BERLIN
    assert [at.tzinfo is BERLIN for at in arrived([FIXED, NINE])] == [False, True]


def test_task_of_a_remote_agent_has_its_zones_and_its_digest():
    zoned, fixed = (StructuredMessage[Booking](content=Booking(at=at), source="ann") for at in (NINE, FIXED))
    assert wire.read(wire.write(zoned)).content.at.tzinfo is BERLIN
    assert len({wire.ChatTask.of("1", [one], is_job=False).digest for one in (zoned, fixed)}) == 1


def test_each_time_in_a_set_keeps_its_own_zone():
    zones = [BERLIN, ZoneInfo("Europe/Paris"), ZoneInfo("Asia/Tokyo"), UTC]
    times = {datetime(2027, 1, day, tzinfo=zones[day % 4]) for day in range(1, 30)}
    assert {(at, str(at.tzinfo)) for at in arrived([times])[0]} == {(at, str(at.tzinfo)) for at in times}


@pytest.mark.parametrize("holder", [in_dataclass, in_model])
def test_message_with_attachments_has_its_zones_too(holder):
    message = holder(tuple[bytes, datetime], (bytes(MIN_BYTES), NINE))
    assert type(PayloadRegistry().encode(message, {})[2]) is Attached
    assert repr(arrived(message).value) == repr(message.value)


@pytest.mark.parametrize("serializer", FORMATS)
@pytest.mark.parametrize("make", [Slot, lambda at: Booking(at=at), lambda at: Open(at=at, tags={"a", "b"})])
def test_zone_changes_no_form_of_a_message(make, serializer):
    registry = registry_for(make(NINE), serializer)
    assert forms_of(make(NINE), registry) == forms_of(make(FIXED), registry)
    assert are_equal_payloads(registry.encode(make(NINE), {}), registry.encode(make(FIXED), {}), registry)


@pytest.mark.parametrize("make", [Slot, lambda at: Booking(at=at), lambda at: [at]])
def test_reader_without_the_class_gets_the_offset_alone(make):
    zoned, fixed = (simplified(*PayloadRegistry().encode(make(at), {})[1:]) for at in (NINE, FIXED))
    assert zoned == fixed


def test_reader_of_plain_json_gets_the_offset_alone():
    _, content_type, payload = PayloadRegistry().encode(Slot(NINE), PLAIN_ONLY)
    assert (content_type, json.loads(payload)["at"]) == (JSON, "2027-03-27T09:00:00+01:00")


@pytest.mark.parametrize(
    ("key", "warnings"), [(b'"Asia/Tokyo"', 0), (b'"Mars/Base"', 1), (b'"../Berlin"', 1), (b"[7]", 0), (b'{"0":1}', 0)]
)
def test_time_keeps_its_offset_if_the_zone_is_unknown_or_contradicts_it(key, warnings, caplog):
    registry = PayloadRegistry()
    name, content_type, payload = registry.encode(Slot(NINE), {})
    copy = registry.decode(name, content_type, payload.replace(b'"Europe/Berlin"', key))
    assert (copy.at.isoformat(), len(caplog.messages)) == (NINE.isoformat(), warnings)
