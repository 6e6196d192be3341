"""A compact payload has no type table for a union whose models have tags, and its message arrives as with one."""

import datetime as dt
import json
from collections.abc import Iterable
from dataclasses import dataclass, make_dataclass
from typing import Annotated, Any, Literal, TypedDict
from zoneinfo import ZoneInfo

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, TypeSubscription, message_handler
from pydantic import (
    BaseModel,
    Discriminator,
    Field,
    Secret,
    SecretStr,
    Tag,
    computed_field,
    create_model,
    field_validator,
)

from tests.support.clusters import eventually, within
from tests.support.descriptions import described
from tests.support.tagged_unions import Chat, Circle, Drawing, Point, Polygon, Sketch, Task, chat_messages, examples
from zmqagents import SerializationError, idempotent
from zmqagents.runtime.serialization.content_types import JSON
from zmqagents.runtime.serialization.registry import PayloadRegistry


def compactly(message):
    """Return whether the payload has a type table, and what arrives."""
    payloads = PayloadRegistry()
    name, content_type, payload = payloads.encode(message, {}, compact=True)
    has_table = content_type != JSON and "types" in json.loads(bytes(payload))
    return has_table, payloads.decode(name, content_type, payload)


@pytest.mark.parametrize("message", [Chat(messages=chat_messages()), Task(chat_messages())], ids=type)
def test_chat_needs_no_type_table_and_keeps_its_unset_fields(message):
    has_table, arrived = compactly(message)
    assert not has_table
    assert described(arrived) == described(message)


def test_generated_message_arrives_unchanged():
    with_tables = 0
    for message in examples(600):
        has_table, arrived = compactly(message)
        assert described(arrived) == described(message)
        with_tables += has_table
    assert 100 < with_tables < 500


def test_payload_is_compact_only_on_request():
    payloads, chat = PayloadRegistry(), Chat(messages=chat_messages())
    hashed = payloads.form_of(chat)
    payloads.encode(chat, {}, compact=True)
    with pytest.raises(SerializationError):
        payloads.encode(Drawing(anything=print), {}, compact=True)
    assert b'"types"' in hashed[2]
    assert payloads.form_of(chat) == hashed


def test_list_of_models_needs_no_table_beside_a_field_that_does():
    drawing = Drawing(figures=[Circle(), Polygon()], anything=(1, 2))
    _, _, payload = PayloadRegistry().encode(drawing, {}, compact=True)
    assert list(json.loads(payload)["types"]) == ["anything"]


@pytest.mark.parametrize("holder", [lambda figures: Drawing(figures=figures), Sketch], ids=["model", "dataclass"])
def test_model_whose_tag_was_changed_does_not_arrive_as_another_member(holder):
    message = holder([Circle(), Circle()])
    message.figures[1].kind = "square"
    with pytest.raises(SerializationError, match="Input should be 'circle'"):
        compactly(message)


@pytest.mark.parametrize("holder", [lambda figures: Drawing(figures=figures), Sketch], ids=["model", "dataclass"])
def test_zones_and_undeclared_secrets_arrive(holder):
    at = dt.datetime(2027, 3, 27, 9, tzinfo=ZoneInfo("Europe/Berlin"))
    _, arrived = compactly(holder([Polygon(corners=[Point(at=at)])]))
    assert arrived.figures[0].corners[0].at.tzinfo is at.tzinfo
    _, arrived = compactly(holder([Circle(note=SecretStr("1234"))]))
    assert arrived.figures[0].note.get_secret_value() == "1234"


def test_caller_without_the_class_may_omit_a_tag_in_a_dataclass():
    payloads = PayloadRegistry()
    payloads.add_class(Sketch)
    sketch = payloads.decode("Sketch", JSON, b'{"figures": [{"kind": "circle"}, {"label": "a", "corners": []}]}')
    assert sketch == Sketch([Circle(), Polygon(label="a")])


# -- classes that keep their type tables ---------------------------------------------------------------------------


class Untagged(BaseModel):
    centre: Point = Point()


class Twin(BaseModel):
    kind: Literal["circle", "twin"] = "circle"


class Aliased(BaseModel):
    kind: Literal["aliased"] = "aliased"
    line_width: int = Field(alias="lineWidth")


class Computed(BaseModel):
    kind: Literal["computed"] = "computed"

    @computed_field
    def area(self) -> float:
        raise NotImplementedError


class Migrating(BaseModel):
    kind: Literal["migrating"] = "migrating"

    @classmethod
    def model_validate(cls, data, **options):
        return super().model_validate(data, **options)


class Hidden(BaseModel):
    kind: Literal["hidden"] = Field("hidden", exclude=True)


@pytest.mark.parametrize("odd", [Untagged(), Twin(), Aliased(lineWidth=2), Computed(), Migrating(), Hidden()], ids=type)
@pytest.mark.parametrize("in_dataclass", [False, True])
def test_union_keeps_its_table_if_a_member_needs_it(odd, in_dataclass):
    annotation = list[Circle | type(odd)]
    cls = (
        make_dataclass("Holder", [("items", annotation)]) if in_dataclass else create_model("Holder", items=annotation)
    )
    has_table, arrived = compactly(cls(items=[odd, Circle()]))
    assert has_table
    assert list(map(type, arrived.items)) == [type(odd), Circle]


class Pin(Secret[int]):
    def _display(self):
        return "hidden"


class Locked(BaseModel):
    kind: Literal["locked"] = "locked"
    pin: Pin


class Options(TypedDict):
    sizes: Iterable[int]


class Lazy(BaseModel):
    options: Options
    note: str = ""


def test_declared_secret_and_iterable_arrive_whole():
    _, locks = compactly(make_dataclass("Locks", [("items", list[Circle | Locked])])([Locked(pin=1234)]))
    assert locks.items[0].pin.get_secret_value() == 1234
    _, lazy = compactly(make_dataclass("Lazies", [("items", list[Lazy])])([Lazy(options={"sizes": [1, 2]})]))
    assert lazy.items[0].options == {"sizes": [1, 2]}


def by_attribute(figure):
    return figure.kind


Chosen = Annotated[Circle, Tag("circle")] | Annotated[Polygon, Tag("square")]


class WithFunction(BaseModel):
    figures: list[Annotated[Chosen, Discriminator(by_attribute)]]


class WithFunctionInField(BaseModel):
    figure: Chosen = Field(discriminator=Discriminator(by_attribute))


class WithValidator(BaseModel):
    figures: list[Circle | Polygon]

    @field_validator("figures", mode="before")
    @classmethod
    def sort(cls, figures):
        return sorted(figures, key=by_attribute)


@pytest.mark.parametrize(
    "message",
    [WithFunction(figures=[Circle()]), WithFunctionInField(figure=Polygon()), WithValidator(figures=[Polygon()])],
    ids=type,
)
def test_function_that_expects_models_still_gets_them(message):
    assert compactly(message)[1] == message
    assert compactly(Drawing(anything=message))[1].anything == message


class Sum(BaseModel):
    kind: Literal["sum"] = "sum"
    terms: list[Sum | Circle]


def test_recursive_union_may_be_deeper_than_pydantic_reads_json():
    message = Sum(terms=[Circle()])
    for _ in range(105):
        message = Sum(terms=[message])
    assert compactly(message)[1] == message


@dataclass
class Family:
    members: list[Member]


@dataclass
class Member:
    family: Family


def test_wide_cycle_is_refused_before_it_fills_the_memory():
    family = Family([])
    family.members += [Member(family) for _ in range(2_000)]
    with pytest.raises(SerializationError, match="recursion"):
        compactly(family)


# -- which payloads are compact ------------------------------------------------------------------------------------


class Reader(RoutedAgent):
    def __init__(self):
        super().__init__("Reads")

    @message_handler
    async def on_chat(self, message: Chat, ctx: MessageContext) -> Chat:
        return message

    @idempotent
    @message_handler
    async def on_task(self, message: Task, ctx: MessageContext) -> None:
        pass


async def test_only_a_call_that_may_be_repeated_carries_the_table_that_stores_hash(wired, monkeypatch):
    tables: list[Any] = []
    decode = PayloadRegistry.decode

    def noting(payloads, name, content_type, payload):
        if name in {"Chat", "Task"}:
            tables.append(b'"types"' in bytes(payload))
        return decode(payloads, name, content_type, payload)

    monkeypatch.setattr(PayloadRegistry, "decode", noting)
    host, caller = await wired.pair(Reader)
    await host.add_subscription(TypeSubscription("chats", "reader"))
    chat, reader = Chat(messages=chat_messages()), AgentId("reader", "1")

    await within(caller.send_message(chat, reader))
    await within(caller.publish_message(chat, TopicId("chats", "1")))
    await eventually(lambda: len(tables) == 3)
    assert tables == [False, False, False]  # the call, its response, and the event
    await within(caller.send_message(chat, reader, message_id="order-1"))
    await within(caller.send_message(Task(chat_messages()), reader))
    assert tables[3:] == [True, False, True]
