"""SQLModel's rows from a real session, as messages, as steps' results and in a state."""

import datetime as dt
import gc
from decimal import Decimal
from html import escape
from typing import Annotated, Any
from uuid import UUID

import pytest
from openai.types.chat import ChatCompletionMessageParam
from pydantic import AfterValidator, Base64Bytes, Base64Str, ConfigDict, HttpUrl
from sqlalchemy import JSON, PickleType, String
from sqlmodel import Field, Session, create_engine
from typing_extensions import TypedDict

from tests.support.library_values import OPENAI_CHAT, Buyer, Invoice, Payment, Reminder, Table, chat, invoice
from tests.unit.runtime.durable.steps.scripts import ACTOR, calls, script
from tests.unit.runtime.serialization.test_fidelity import PLAIN_ONLY, in_dataclass, in_model
from zmqagents import CborSerializer, JsonSerializer, MsgpackSerializer, Retry, SerializationError, step
from zmqagents._logging import Log
from zmqagents.runtime.serialization import rows
from zmqagents.runtime.serialization.json_codecs import TaggedJsonSerializer
from zmqagents.runtime.serialization.registry import PayloadRegistry
from zmqagents.runtime.serialization.sameness import forms_of
from zmqagents.runtime.serialization.state import decode_state, encode_state
from zmqagents.runtime.serialization.upgrades import conversions

ID = UUID(int=7)
FORMATS = [JsonSerializer, MsgpackSerializer, CborSerializer]


class Colour:
    """Pydantic has no schema for it."""


class Swatch(Table, table=True):
    model_config = ConfigDict(arbitrary_types_allowed=True)

    id: int = Field(primary_key=True)
    colour: Colour | str = Field(sa_type=PickleType)


class Place(TypedDict):
    city: str


class Visit(Place):
    day: dt.date


class Customer(Table, table=True):
    id: int = Field(1, primary_key=True)
    home: Place = Field(default_factory=lambda: {"city": ""}, sa_type=JSON)
    visits: list[Visit] | None = Field(None, sa_type=PickleType)
    chat: list[ChatCompletionMessageParam] | None = Field(None, sa_type=JSON)
    company: Annotated[str, AfterValidator(escape)] | None = Field(None, sa_type=String)
    gross: Annotated[Decimal, AfterValidator(lambda net: net * 2)] | None = Field(None, sa_type=PickleType)
    site: Annotated[HttpUrl, AfterValidator(str)] | None = Field(None, sa_type=String)
    note: Base64Str | None = Field(None, sa_type=String)
    logo: Base64Bytes | None = Field(None, sa_type=PickleType)
    scores: dict[int, float] | None = Field(None, sa_type=PickleType)


COLUMNS = {
    "home": {"city": "Ulm", "floor": 3},
    "visits": [{"city": "Ulm", "day": dt.date(2026, 3, 4), "floor": 3}],
    "chat": [{"role": "user", "content": [{"type": "text", "text": "Hi", "cached": True}], "id": 7}],
    "company": "Tea &amp; Co",
    "gross": Decimal("12.50"),
    "site": "https://example.org",
    "note": "tea",
    "logo": b"tea",
    "scores": {1: 0.5},
}


@pytest.fixture(autouse=True)
def _warn_again(monkeypatch):
    monkeypatch.setattr(rows, "logger", Log())


@pytest.fixture
def engine():
    engine = create_engine("sqlite://")
    Table.metadata.create_all(engine)
    with Session(engine) as session:
        session.add(invoice(buyer=Buyer(id=1)))
        session.commit()
    yield engine
    engine.dispose()


@pytest.fixture
def session(engine):
    with Session(engine) as session:
        yield session


def arrived(message, serializer=JsonSerializer):
    codec = serializer(type(message))
    return codec.deserialize(codec.serialize(message))


@pytest.mark.parametrize("serializer", FORMATS)
def test_loaded_row_arrives_without_a_warning_and_can_be_merged(session, serializer, caplog):
    copy = arrived(row := session.get(Invoice, ID), serializer)
    assert copy == row
    copy.price *= 2
    session.merge(copy)
    session.commit()
    assert (row.price, row.payment, row.buyer.id, caplog.text) == (25, Payment.PAID, 1, "")


@pytest.mark.parametrize("serializer", FORMATS)
@pytest.mark.parametrize("wrap", [lambda row: row, lambda row: Reminder(invoices=[row], by_name={}, anything=None)])
def test_expired_row_is_refused_until_it_is_refreshed(session, serializer, wrap):
    row = session.get(Invoice, ID)
    session.commit()
    with pytest.raises(SerializationError, match=r"id, price, .* of a row of Invoice .* session\.refresh\(row\)"):
        arrived(wrap(row), serializer)
    session.refresh(row)
    assert arrived(wrap(row), serializer) == wrap(row)


@pytest.mark.parametrize("accepts", [{}, PLAIN_ONLY])
@pytest.mark.parametrize(("holder", "annotation"), [(in_dataclass, Invoice), (in_model, Invoice), (in_model, Any)])
def test_expired_row_is_refused_in_any_field_and_for_any_reader(session, annotation, holder, accepts):
    message = holder(annotation, session.get(Invoice, ID))
    session.commit()
    with pytest.raises(SerializationError, match="serialized: value: the fields id, price"):
        PayloadRegistry().encode(message, accepts)


@pytest.mark.parametrize("serializer", FORMATS)
@pytest.mark.parametrize(("name", "value"), COLUMNS.items(), ids=COLUMNS)
def test_merge_of_a_received_row_leaves_its_column_as_it_was(session, serializer, name, value):
    row = Customer(**{name: value})
    session.add(row)
    session.commit()
    session.refresh(row)
    if serializer is JsonSerializer and not JsonSerializer(Customer).fits(row):  # as the runtime chooses
        serializer = TaggedJsonSerializer
    session.merge(arrived(row, serializer))
    session.commit()
    assert getattr(row, name) == value


def test_row_with_a_loaded_relationship_is_refused_but_has_its_identity(session):
    buyer = session.get(Buyer, 1)
    forms = forms_of(buyer, PayloadRegistry())
    assert len(buyer.invoices) == 1
    with pytest.raises(SerializationError, match=r"Buyer would arrive without .* session\.expire\(row, \['invoices'\]"):
        arrived(buyer)
    assert forms_of(buyer, PayloadRegistry()) == forms
    session.expire(buyer, ["invoices"])
    assert arrived(buyer).id == 1


def test_row_that_was_filled_from_json_arrives_with_its_declared_types():
    copy = arrived(Invoice(id=str(ID), price="12.50", payment="paid", due="2026-03-04"))
    assert (copy.id, copy.price, copy.payment, copy.due) == (ID, Decimal("12.50"), Payment.PAID, dt.date(2026, 3, 4))


def test_value_that_fits_no_declared_type_stays_with_a_warning(caplog):
    copy = arrived(invoice(due="soon"))
    assert (copy.due, copy.price) == ("soon", Decimal("12.50"))
    assert "the field Invoice.due contradicts its annotation" in caplog.text


def test_field_of_a_type_without_a_schema_stays():
    assert arrived(Swatch(id=1, colour="red")).colour == "red"


def test_conversions_are_forgotten_with_their_message():
    messages = [arrived(invoice()), arrived(chat(), MsgpackSerializer)]
    converted = [messages[0].price, messages[1].messages[1]["content"]]
    assert list(map(conversions.original_of, converted)) == ["12.50", None]
    messages.clear()
    gc.collect()
    assert list(map(conversions.original_of, converted)) == converted


def test_state_keeps_a_rows_dump_and_a_received_chat_but_names_the_field_of_a_row():
    state = {"invoice": arrived(invoice()).model_dump(), "chat": arrived(chat(), MsgpackSerializer).messages}
    assert decode_state(encode_state(state)) == {"invoice": invoice().model_dump(), "chat": OPENAI_CHAT}
    for unfit in (invoice(), chat().messages):
        with pytest.raises(SerializationError, match=r"\['last'\].* convert it in save_state"):
            encode_state({"last": unfit})


async def test_step_that_returns_a_row_leaves_its_relationships_alone(host, session):
    row = session.get(Invoice, ID)
    assert row.buyer.invoices == [row]

    async def load(_):
        await step("load", lambda: row)

    with pytest.raises(SerializationError, match="without its relationships buyer"):
        await (await host.submit(script(load), ACTOR)).result()
    assert not session.dirty
    session.commit()
    assert row.buyer_id == 1


async def test_step_that_returns_an_expired_row_fails_with_the_remedy_and_runs_once(host, engine):
    def save():
        calls["save"] += 1
        with Session(engine) as own:
            own.add(row := Buyer())
            own.commit()
        return row

    async def sign_up(_):
        await step.options(retry=Retry(backoff_s=0))("save", save)

    with pytest.raises(SerializationError, match=r"step 'save' can't be stored: .* session\.refresh\(row\)"):
        await (await host.submit(script(sign_up), ACTOR, retry=Retry(backoff_s=0))).result()
    assert calls["save"] == 1


async def test_row_from_a_step_with_its_own_session_can_be_changed_and_saved(host, engine, session):
    def load():
        with Session(engine) as own:
            return own.get(Invoice, ID)

    async def discount(_):
        row = await step("load", load)
        gc.collect()
        row.price = Decimal(10)
        session.add(row)
        session.commit()

    await (await host.submit(script(discount), ACTOR)).result()
    assert session.get(Invoice, ID).price == 10
