"""Messages with unions of models that a literal field tells apart, and seeded examples of them."""

import datetime as dt
import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Annotated, Any, Literal

from autogen_core import FunctionCall, models
from pydantic import BaseModel, Field


class Point(BaseModel):
    x: float = 0.0
    at: dt.datetime | None = None


class Circle(BaseModel):
    kind: Literal["circle"] = "circle"
    centre: Point = Point()
    note: Any = None


class Oval(Circle):
    """No member of the union, although it has a member's tag."""

    ratio: int = 2


class Polygon(BaseModel, extra="allow"):
    kind: Literal["triangle", "square"] = "square"
    corners: list[Point] = []
    label: str = ""
    names: dict[str, int] = {}


Figure = Annotated[Circle | Polygon, Field(discriminator="kind")]


class Drawing(BaseModel):
    figures: list[Figure] = []
    first: Circle | Polygon | str | None = None
    by_name: dict[str, Figure] = {}
    pair: tuple[Figure, int] | None = None
    anything: Any = None


@dataclass
class Sketch:
    figures: Sequence[Circle | Polygon]
    points: list[Point] = field(default_factory=list)
    first: Circle | Polygon | None = None
    title: str = ""


class Chat(BaseModel):
    messages: list[models.LLMMessage]


@dataclass
class Task:
    context: list[models.LLMMessage]


def chat_messages():
    result = models.FunctionExecutionResult(content="found", call_id="1", name="find")
    return [
        models.SystemMessage(content="Help", type="SystemMessage"),
        models.UserMessage(content="Where?", source="user"),
        models.AssistantMessage(content=[FunctionCall("1", "{}", "find")], source="shop"),
        models.FunctionExecutionResultMessage(content=[result]),
        models.AssistantMessage(content="Here", source="shop", thought=None),
    ]


def examples(count):
    """Return messages that are the same in every process. Some have a value that pydantic's JSON would change."""
    random = Random(0)

    def some(make):
        return [make() for _ in range(random.choice([0, 1, 2, 9]))]

    def some_of(**fields):
        return {name: value for name, value in fields.items() if random.random() < 0.5}

    def rarely(odd, usual):
        return random.choice(odd) if random.random() < 0.02 else usual

    def text():
        return rarely(["\ud800", "**********", "\ufffd" * 3], "é")

    def point():
        return Point(**some_of(x=rarely([math.inf], 1.5), at="2027-01-02T09:00Z"))

    def anything():
        return rarely([(1, 2), dt.date(2027, 1, 2), Point(), {"\ud800": 1}, b"\xff"], {"a": [1, None]})

    def figure():
        if random.random() < 0.5:
            return rarely([Oval], Circle)(**some_of(kind="circle", centre=point(), note=anything()))
        fields = some_of(kind="triangle", corners=some(point), label=text(), names={text(): 1}, extra=anything())
        return Polygon(**fields)

    def drawing():
        named = {"a": figure(), "b": figure()}
        first = random.choice([figure(), "none", None])
        return Drawing(
            **some_of(figures=some(figure), first=first, by_name=named, pair=(figure(), 1), anything=anything())
        )

    def sketch():
        figures = rarely([tuple], list)(some(figure))
        return Sketch(figures, **some_of(points=some(point), first=figure(), title=text()))

    def messages():
        with_parts = models.UserMessage(content=["Where", "?"], source="user")
        return some(lambda: rarely([with_parts], random.choice(chat_messages())))

    makers = [drawing, drawing, sketch, sketch, lambda: Chat(messages=messages()), lambda: Task(messages())]
    return [random.choice(makers)() for _ in range(count)]
