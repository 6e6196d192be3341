"""The faster forms of messages with models: compact payloads, and columns for a peer with the same classes."""

import dataclasses
import datetime as dt
import json
from collections.abc import Iterable
from dataclasses import dataclass, make_dataclass
from typing import Annotated, Any, Literal, NewType, TypedDict
from unittest import mock
from zoneinfo import ZoneInfo

import msgspec
import PIL.Image
import pydantic
import pytest
from autogen_agentchat.messages import BaseChatMessage, StopMessage, TextMessage
from autogen_core import AgentId, Image, MessageContext, RoutedAgent, TopicId, TypeSubscription, message_handler
from autogen_core.models import UserMessage
from pydantic import BaseModel, Discriminator, Field, Secret, Tag, computed_field, create_model, field_validator

from tests.support.clusters import eventually, within
from tests.support.descriptions import described
from tests.support.tagged_unions import Chat, Circle, Drawing, Point, Polygon, Task, chat_messages, examples
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents import JsonSerializer, SerializationError, idempotent, step
from zmqagents.runtime.serialization.content_types import COLUMNS, JSON, TAGGED_JSON
from zmqagents.runtime.serialization.registry import PayloadRegistry
from zmqagents.runtime.serialization.tagged.containers import MIN_COLUMN
from zmqagents.runtime.serialization.tagged.instances import ModelInstance

FORMS = ["compact", "direct"]


def sent(message, form, reader_class=None):
    """Return the payload for a reader that has announced the class, and what arrives there."""
    reader = PayloadRegistry()
    reader.add_class(reader_class or type(message))
    payload = PayloadRegistry().encode(message, reader.readable(), **{form: True})
    return payload, reader.decode(*payload)


def is_in_columns(payload):
    return payload[1].startswith(COLUMNS)


@pytest.mark.parametrize("form", FORMS)
def test_generated_message_arrives_unchanged(form):
    payloads, changed = PayloadRegistry(), 0
    for message in examples(400):
        hashed = payloads.form_of(message)
        payload = payloads.encode(message, payloads.readable(), **{form: True})
        assert described(payloads.decode(*payload)) == described(message)
        assert payloads.form_of(message) == hashed
        if form == "compact":
            assert json.loads(payload[2]) == json.loads(hashed[2])
        changed += payload != hashed if form == "compact" else is_in_columns(payload)
    assert changed > 25


class Team(BaseModel):
    messages: list[BaseChatMessage]


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(
    "message",
    [
        Chat(messages=chat_messages() * 20),
        Task(chat_messages() * 20),
        Team(messages=[TextMessage(content="Hi", source="a"), StopMessage(content="Bye", source="b")] * 50),
    ],
    ids=type,
)
def test_chat_is_not_written_or_read_model_by_model(message, form):
    with (
        mock.patch.object(ModelInstance, "dump", autospec=True, side_effect=ModelInstance.dump) as dump,
        mock.patch.object(ModelInstance, "load", autospec=True, side_effect=ModelInstance.load) as load,
    ):
        _, arrived = sent(message, form)
    assert arrived == message
    assert dump.call_count + load.call_count < 10


@pytest.mark.parametrize("form", FORMS)
def test_photo_in_a_long_chat_arrives(form):
    photo = PIL.Image.radial_gradient("L").convert("RGB")
    history = chat_messages() * 20
    question = UserMessage(content=["What is this?", Image(photo)], source="user")
    _, arrived = sent(Chat(messages=[*history, question]), form)
    text, image = arrived.messages.pop().content
    assert (arrived.messages, text) == (history, "What is this?")
    assert image.image.tobytes() == photo.tobytes()


def test_model_whose_tag_was_changed_does_not_arrive_as_another_member():
    drawing = Drawing(figures=[Circle(), Circle()])
    assert is_in_columns(sent(drawing, "direct")[0])
    drawing.figures[1].kind = "square"
    with pytest.raises(SerializationError, match="Input should be 'circle'"):
        sent(drawing, "direct")


@pytest.mark.parametrize("form", FORMS)
def test_zones_arrive(form):
    at = dt.datetime(2027, 3, 27, 9, tzinfo=ZoneInfo("Europe/Berlin"))
    _, arrived = sent(Drawing(figures=[Polygon(corners=[Point(at=at)])] * MIN_COLUMN), form)
    assert arrived.figures[-1].corners[0].at.tzinfo is at.tzinfo


def test_columns_with_too_few_sets_are_refused():
    (name, content_type, payload), _ = sent(Chat(messages=chat_messages()), "direct")
    text, sets, indexes = msgspec.msgpack.decode(payload)
    reader = PayloadRegistry()
    reader.add_class(Chat)
    with pytest.raises(SerializationError, match="expected the set fields of 7 models, got 6"):
        reader.decode(name, content_type, msgspec.msgpack.encode([text, sets, indexes[1:]]))


def test_error_in_a_long_list_names_no_wrong_position():
    reader = PayloadRegistry()
    reader.add_class(Task)
    name, content_type, payload = reader.encode(Task(chat_messages() * 4), {})
    with pytest.raises(SerializationError, match="validation error for UserMessage: source: Input should be"):
        reader.decode(name, content_type, payload.replace(b'"source":"user"', b'"source":1'))


# -- classes that differ between processes -------------------------------------------------------------------------


def review_classes(*, has_tags):
    def decision(name):
        tag = {"kind": (Literal[name], name)} if has_tags else {}
        return create_model(name, by=str, **tag)

    approve, reject = decision("Approve"), decision("Reject")
    return create_model("Review", decisions=list[approve | reject]), reject


@pytest.mark.parametrize("form", FORMS)
def test_reader_from_before_a_union_got_its_tags_builds_the_right_member(form):
    review, reject = review_classes(has_tags=True)
    earlier_review, earlier_reject = review_classes(has_tags=False)
    message = review(decisions=[reject(by="ann")] * MIN_COLUMN)
    payload, arrived = sent(message, form, earlier_review)
    assert not is_in_columns(payload)
    assert arrived.decisions == [earlier_reject(by="ann")] * MIN_COLUMN
    assert is_in_columns(sent(message, "direct", review_classes(has_tags=True)[0])[0])


def holder_of(annotation, **members):
    return create_model("Holder", value=annotation, __config__={"extra": "allow"}, **members)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (holder_of(NewType("Figure", Circle | Polygon)), holder_of(NewType("Figure", Circle | Polygon | None))),
        (holder_of(Circle, note=(str, "")), holder_of(Circle, note=(str, Field("", max_length=1)))),
        (holder_of(Circle), holder_of(Circle, __pydantic_extra__=dict[str, dt.date])),
    ],
    ids=["behind a name", "constraint", "extra fields"],
)
def test_classes_that_differ_in_a_detail_get_no_columns(before, after):
    assert is_in_columns(sent(before(value=Circle()), "direct")[0])
    assert not is_in_columns(sent(before(value=Circle()), "direct", after)[0])


async def test_peers_list_only_the_content_types_that_other_programs_can_use(wired):
    _, caller = await wired.pair(Reader)
    [host] = [peer for peer in caller.peers() if "Chat" in peer.reads]
    assert host.reads["Chat"] == (JSON, TAGGED_JSON)


def test_response_in_columns_is_read_with_the_newest_definition_of_its_class():
    review, reject = review_classes(has_tags=True)
    caller = PayloadRegistry()
    caller.add_class(review)
    payload = caller.encode(review(decisions=[reject(by="ann")]), caller.readable(), direct=True)
    newest = create_model("Review", decisions=review.model_fields["decisions"].annotation, note=(str, "new"))
    with mock.patch("zmqagents.runtime.serialization.registry.latest", lambda cls: newest if cls is review else cls):
        assert caller.decode_response(*payload) == newest(decisions=[reject(by="ann")])


# -- classes that pydantic alone would get wrong -------------------------------------------------------------------


class Untagged(BaseModel):
    centre: Point = Point()


class Twin(BaseModel):
    kind: Literal["circle", "twin"] = "circle"


class Odd(BaseModel):
    kind: Literal["odd"] = "odd"


class Aliased(Odd):
    line_width: int = Field(0, alias="lineWidth")


class Computed(Odd, extra="forbid"):
    @computed_field
    def area(self) -> float:
        return 1


class Doubling(Odd):
    size: int

    def model_dump(self, **options):
        return {"size": self.size * 2}

    @classmethod
    def model_validate(cls, data, **options):
        return cls(size=data["size"] // 2)


class Terse(Odd):
    note: Any = Field("default", exclude_if=lambda note: note is None)


class Pin(Secret[int]):
    def _display(self):
        return "hidden"


class Locked(Odd):
    pin: Pin


class Options(TypedDict):
    sizes: Iterable[int]
    point: Point


class WithOptions(Odd):
    options: Options


class FrozenPoint(Point, frozen=True):
    pass


class WithSet(Odd):
    points: frozenset[FrozenPoint]


@dataclass
class Price:
    cents: Annotated[int, Field(alias="inCents")] = 0


@dataclass
class Hidden:
    size: int = Field(0, exclude=True)


@pydantic.dataclasses.dataclass(config={"extra": "forbid"})
class Sized:
    size: int

    @computed_field
    def area(self) -> int:
        return self.size**2


@dataclass
class Wrapper:
    point: Point

    def __getattr__(self, name):
        return getattr(self.__dict__.get("point"), name)


@dataclass
class Counted:
    figure: Circle | Polygon
    count: int = dataclasses.field(default=0, init=False)


@dataclass
class Unchecked:
    figure: Circle | Polygon
    note: str = None
    size: Annotated[int, Field(gt=0)] = 0


def counted():
    value = Counted(Circle())
    value.count = 5
    return value


def holding(value):
    return create_model("Holding", __base__=Odd, value=type(value))(value=value)


def nested(depth):
    return json.loads("[" * depth + "]" * depth)


ODD_MODELS = {
    "untagged": Untagged(),
    "same tag": Twin(),
    "alias": Aliased(lineWidth=2),
    "computed field": Computed(),
    "own methods": Doubling(size=3),
    "exclude_if": Terse(note=None),
    "secret": Locked(pin=1234),
    "typed dictionary": WithOptions.model_construct(options={"sizes": [1, 2], "point": Point()}),
    "set": WithSet(points={FrozenPoint(x=1)}),
    "dataclass with an alias": holding(Price(3)),
    "dataclass with Field": holding(Hidden(3)),
    "pydantic's dataclass": holding(Sized(3)),
    "dataclass that delegates": holding(Wrapper(Point())),
    "dataclass with a late field": holding(counted()),
    "dataclass that pydantic would refuse": holding(Unchecked(Circle())),
    "deep data": create_model("Deep", __base__=Odd, value=Any)(value=nested(210)),
}


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("in_dataclass", [False, True])
@pytest.mark.parametrize("odd", ODD_MODELS.values(), ids=ODD_MODELS)
def test_odd_member_arrives_as_it_does_model_by_model(odd, in_dataclass, form):
    annotation = list[Circle | type(odd)]
    make = (lambda name, **fields: make_dataclass(name, fields.items())) if in_dataclass else create_model
    cls = make("Holder", items=annotation)
    [expected] = sent(cls(items=[odd]), "compact")[1].items
    _, arrived = sent(cls(items=[odd, Circle()] * MIN_COLUMN), form)
    assert described(arrived.items) == described([expected, Circle()] * MIN_COLUMN)
    assert type(expected) is type(odd)


class Trimmed(Odd, str_strip_whitespace=True):
    separator: str = " "


@pytest.mark.parametrize("form", FORMS)
def test_model_that_would_change_at_the_receiver_is_refused(form):
    with pytest.raises(SerializationError, match="separator"):
        sent(create_model("Holder", items=list[Circle | Trimmed])(items=[Trimmed()] * MIN_COLUMN), form)


class Written(Odd):
    @pydantic.model_serializer
    def write(self):
        return {"kind": self.kind}


@pytest.mark.parametrize("odd", [WithSet(points={FrozenPoint()}), Written()], ids=type)
def test_class_with_a_set_of_models_or_a_decorator_has_no_columns(odd):
    assert not is_in_columns(sent(holding(odd), "direct")[0])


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
    assert sent(message, "direct")[1] == message


class Sum(BaseModel):
    kind: Literal["sum"] = "sum"
    terms: list[Sum | Circle]


def test_recursive_union_may_be_deeper_than_pydantic_reads_json():
    message = Sum(terms=[Circle()])
    for _ in range(105):
        message = Sum(terms=[message])
    payload, arrived = sent(message, "direct")
    assert is_in_columns(payload)
    assert arrived == message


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
        sent(family, "compact")


# -- which messages have which form --------------------------------------------------------------------------------

READER = AgentId("reader", "1")
CHAT = Chat(messages=chat_messages() * 2)


class Safe(Chat):
    pass


class Reader(RoutedAgent):
    def __init__(self):
        super().__init__("Reads")

    @message_handler
    async def on_chat(self, message: Chat, ctx: MessageContext) -> None:
        pass

    @idempotent
    @message_handler
    async def on_safe(self, message: Safe, ctx: MessageContext) -> None:
        pass

    @message_handler
    async def on_question(self, message: str, ctx: MessageContext) -> Chat:
        return CHAT


class Asker(RoutedAgent):
    def __init__(self):
        super().__init__("Asks")

    @message_handler
    async def on_question(self, message: str, ctx: MessageContext) -> None:
        await step("ask", self.send_message, CHAT, READER)


async def respond(caller):
    await caller.send_message("Which chat?", READER)


async def run_job(caller, message, agent):
    await (await caller.submit(message, agent)).result()


@pytest.mark.parametrize(
    ("send", "form"),
    [
        (lambda caller: caller.send_message(CHAT, READER), "columns"),
        (respond, "columns"),
        (lambda caller: caller.publish_message(CHAT, TopicId("chats", "1")), "compact"),
        (lambda caller: run_job(caller, CHAT, READER), "compact"),
        (lambda caller: caller.send_message(CHAT, READER, message_id="order-1"), "hashed"),
        (lambda caller: caller.send_message(Safe(messages=CHAT.messages), READER), "hashed"),
        (lambda caller: run_job(caller, "Go", AgentId("asker", "1")), "hashed"),
    ],
    ids=["call", "response", "event", "job", "named call", "idempotent call", "call in a step"],
)
async def test_only_what_is_never_stored_has_columns_and_what_is_hashed_keeps_its_bytes(wired, monkeypatch, send, form):
    data = RecordData()
    host = await wired.host(Reader, state=MemoryRecordStore(data))
    await host.add_subscription(TypeSubscription("chats", "reader"))
    caller = await wired.host(Asker, state=MemoryRecordStore(data))
    caller.add_message_serializer(JsonSerializer(Chat))
    await caller.wait_for_agents("reader")
    hashed, forms, decode = PayloadRegistry().form_of(CHAT)[2], set(), PayloadRegistry.decode

    def noting(payloads, *payload):
        if payload[0] in {"Chat", "Safe"}:
            forms.add("columns" if is_in_columns(payload) else "hashed" if payload[2] == hashed else "compact")
        return decode(payloads, *payload)

    monkeypatch.setattr(PayloadRegistry, "decode", noting)
    await within(send(caller))
    await eventually(lambda: forms)
    assert forms == {form}
