"""A message that its validators would change again is refused by its sender. All others arrive as before."""

import math
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Annotated, Any
from uuid import uuid4

import numpy as np
import PIL.Image
import pydantic
import pytest
from autogen_agentchat.messages import StructuredMessage, TextMessage
from autogen_core import Image
from langchain_core.messages import AIMessage
from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    Field,
    PlainSerializer,
    RootModel,
    SecretStr,
    field_validator,
    model_validator,
)
from pydantic_ai.messages import ModelRequest, ModelResponse
from pydantic_core import core_schema
from typing_extensions import TypedDict

from tests.support.library_values import Invoice
from tests.unit.runtime.serialization.test_fidelity import PLAIN_ONLY, in_dataclass, in_model
from zmqagents import CborSerializer, MsgpackSerializer, SerializationError
from zmqagents.agentchat import wire
from zmqagents.conversations import TurnInput
from zmqagents.gateway.payloads import PYTHON_READS
from zmqagents.protocol.wire.attached import MIN_BYTES, Attached
from zmqagents.runtime.serialization.registry import PayloadRegistry
from zmqagents.runtime.serialization.sameness import forms_of
from zmqagents.runtime.serialization.validators import has_validators

FORMATS = [None, MsgpackSerializer, CborSerializer]
Cents = Annotated[int, AfterValidator(lambda euros: euros * 100)]


class Item(BaseModel):
    amount: int


class Price(Item):
    @field_validator("amount")
    @classmethod
    def in_cents(cls, euros):
        return euros * 100


class Total(Item):
    @model_validator(mode="before")
    @classmethod
    def in_cents(cls, data):
        return {"amount": data["amount"] * 100}


class Fee(Item):
    def model_post_init(self, _):
        self.amount *= 100


class Tip(Item):
    def __init__(self, amount):
        super().__init__(amount=amount * 100)


class AlwaysEqual(Price):
    def __eq__(self, other):
        return True

    __hash__ = None


@pydantic.dataclasses.dataclass
class Tax:
    amount: Cents


@dataclass
class Basket:
    item: Item

    def __post_init__(self):
        self.item.amount *= 100


@dataclass
class Rate:
    """Only a model around it runs the validator."""

    amount: int

    @field_validator("amount")
    @classmethod
    def in_cents(cls, euros):
        return euros * 100


class Line(TypedDict):
    amount: Cents


class Money(int):
    @classmethod
    def __get_pydantic_core_schema__(cls, source, handler):
        return core_schema.no_info_after_validator_function(lambda euros: cls(euros * 100), core_schema.int_schema())


class Early(BaseModel):
    late: "Late"  # noqa: UP037


class Late(Price):
    pass


class Stamped(BaseModel):
    id: str = ""

    def model_post_init(self, _):
        self.id = uuid4().hex


class Tidy(BaseModel, arbitrary_types_allowed=True, extra="allow"):
    name: Annotated[str, AfterValidator(str.strip)] = "tea"
    tags: set[int] = set()
    ratio: float = math.nan
    price: Decimal = Decimal(0)
    word: SecretStr | None = None
    pixels: np.ndarray | None = None
    picture: Image | None = None
    cents: Annotated[Cents, PlainSerializer(lambda cents: cents // 100), BeforeValidator(int)] = 0
    id: str = Field(default_factory=lambda: uuid4().hex)
    hidden: Any = Field(None, exclude=True)
    _notes: list[str] = pydantic.PrivateAttr(default_factory=list)


@dataclass
class Restored:
    """Its fields are reset after ``__post_init__``."""

    amount: int
    notes: list[float] = field(default_factory=list)

    def __post_init__(self):
        self.amount *= 100
        self.notes.append(math.nan)


def registry_for(message, serializer=None):
    registry = PayloadRegistry()
    if serializer is not None:
        registry.add(serializer(type(message)))
    return registry


def arrived(message, serializer=None):
    registry = registry_for(message, serializer)
    return registry.decode(*registry.encode(message, {}))


class Trimmed(BaseModel, str_strip_whitespace=True):
    separator: str = "\n"


class Currency(BaseModel):
    code: Annotated[str, pydantic.StringConstraints(to_upper=True)] = "eur"


CHANGING = [
    (Trimmed(), "separator"),
    (Currency(), "code"),
    *((cls(amount=5), "amount") for cls in (Price, Total, Fee, Tip, AlwaysEqual, Tax)),
    (Basket(Item(amount=5)), "item.amount"),
    (Stamped(), "id"),
    (RootModel[Cents](5), "root"),
    (Early(late={"amount": 5}), "late.amount"),
    (in_model(dict[str, list[Cents | None]], {"a": [None, 5]}), "value"),
    (in_model(Line, {"amount": 5}), "value"),
    (in_model(Money, 5), "value"),
    (in_model(Rate, {"amount": 5}), "value.amount"),
    (in_model(Item, Price(amount=5)), "value.amount"),
    (in_model(Any, {"a": [Price(amount=5)]}), "value.['a'].[0].amount"),
    (in_dataclass(tuple[str | Tax, ...], ("a", Tax(5))), "value.[1].amount"),
    (in_dataclass(Any, Price(amount=5)), "value.amount"),
    (StructuredMessage[Price](content=Price(amount=5), source="ann"), "content.amount"),
]


@pytest.mark.parametrize("serializer", FORMATS)
@pytest.mark.parametrize(("message", "path"), CHANGING)
def test_message_that_would_change_again_is_refused_with_its_field(message, path, serializer):
    with pytest.raises(SerializationError) as caught:
        registry_for(message, serializer).encode(message, {})
    assert f"can't be serialized: {path}: a validator or constructor of " in str(caught.value)


@pytest.mark.parametrize("message", [[Price(amount=5)], {"a": (Price(amount=5),)}])
def test_list_or_dictionary_with_such_a_message_is_refused(message):
    with pytest.raises(SerializationError, match=r"\[0\]\.amount: a validator"):
        PayloadRegistry().encode(message, {})


def test_it_is_refused_for_a_worker_of_autogens_but_not_for_another_language():
    assert PayloadRegistry().encode(Price(amount=5), PLAIN_ONLY)[2] == b'{"amount":500}'
    with pytest.raises(SerializationError, match="amount: a validator"):
        PayloadRegistry().encode(Price(amount=5), {"*": PYTHON_READS})


def test_it_is_refused_by_a_lenient_sender():
    message, lenient = in_dataclass(Any, Price(amount=5)), PayloadRegistry(is_lenient=True)
    lenient.add_class(type(message))
    with pytest.raises(SerializationError, match="amount: a validator"):
        lenient.encode(message, lenient.readable())


def test_it_is_refused_in_the_task_of_a_remote_agent():
    with pytest.raises(SerializationError, match=r"content\.amount: a validator"):
        wire.write(StructuredMessage[Price](content=Price(amount=5), source="ann"))


def test_message_with_attachments_keeps_them_and_is_checked():
    large = bytes(MIN_BYTES)
    kept = in_model(tuple[bytes, Annotated[str, AfterValidator(str.strip)]], (large, " a "))
    assert type(PayloadRegistry().encode(kept, {})[2]) is Attached
    assert arrived(kept) == kept
    with pytest.raises(SerializationError, match="value: a validator"):
        PayloadRegistry().encode(in_model(tuple[bytes, Cents], (large, 5)), {})


def test_validator_that_rejects_its_own_result_is_refused_without_the_value():
    message = in_model(Annotated[list[str], BeforeValidator(lambda text: text.split(","))], "made-up,word")
    with pytest.raises(SerializationError, match="must accept their own results") as caught:
        PayloadRegistry().encode(message, {})
    assert "made-up" not in str(caught.value)


def test_default_that_a_validator_would_change_gets_its_own_advice():
    class Order(BaseModel):
        amount: Cents = 5

    with pytest.raises(SerializationError, match=r"amount: .* validate_default=True"):
        PayloadRegistry().encode(Order(), {})


@pytest.mark.parametrize("serializer", FORMATS)
def test_default_that_only_gets_its_declared_type_passes(serializer):
    class Site(BaseModel):
        url: pydantic.HttpUrl = "https://a.example"
        name: Annotated[str, AfterValidator(str.strip)] = ""

    assert arrived(Site(), serializer).url == pydantic.HttpUrl("https://a.example")
    assert arrived(Trimmed(separator=" , "), serializer).separator == ","


def test_default_of_another_type_is_still_refused_if_a_validator_changes_it():
    class Order(BaseModel):
        amount: Cents = "5"

    with pytest.raises(SerializationError, match="amount: a validator"):
        PayloadRegistry().encode(Order(), {})


@pytest.mark.parametrize("serializer", FORMATS)
def test_idempotent_validators_pass_beside_values_that_compare_badly(serializer):
    tags = set(range(100))
    tags -= set(range(100)) - {1, 8, 64, 99}  # its copy has another order
    picture = Image.from_pil(PIL.Image.new("RGB", (2, 2)))
    pixels = np.full(MIN_BYTES, math.nan)
    message = Tidy(name=" pot ", word="made-up", pixels=pixels, picture=picture, cents=5, hidden=1, more=(math.nan,))
    message.tags, message.price = tags, 1
    message._notes.append("private")
    copy = arrived(message, serializer)
    assert (copy.name, copy.tags, copy.cents, copy.id, copy.word) == ("pot", tags, 500, message.id, message.word)
    assert (copy.hidden, copy._notes) == (None, [])


@pytest.mark.parametrize("serializer", FORMATS)
def test_dataclass_whose_post_init_changes_its_own_fields_arrives_whole(serializer):
    assert repr(arrived(Restored(5), serializer)) == repr(Restored(5))


def test_model_without_a_required_field_is_still_written_for_readers_without_its_class():
    class User(BaseModel):
        name: Annotated[str, AfterValidator(str.strip)]
        word: str = Field(exclude=True)

    assert PayloadRegistry().encode(User(name="ann", word="made-up"), {})[2] == b'{"name":"ann"}'


def test_serializer_of_the_application_is_trusted():
    class InEuros:
        type_name, data_content_type = "Price", "text/plain"
        serialize = staticmethod(lambda price: b"%d" % (price.amount // 100))
        deserialize = staticmethod(lambda payload: Price(amount=int(payload)))

    assert arrived(Price(amount=5), lambda _: InEuros()).amount == 500


def test_message_that_stays_in_its_process_has_its_identity():
    assert forms_of(Price(amount=5), PayloadRegistry()) == ("Price", [b'{"amount":500}'])


class Private(Item):
    _cache: int = 0


@pytest.mark.parametrize("cls", [Private, Invoice, TurnInput, TextMessage, AIMessage, ModelRequest, ModelResponse])
def test_class_without_code_of_the_application_is_not_read_back(cls):
    assert not has_validators(cls)
