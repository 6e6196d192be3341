"""A notebook's cell may run again while messages of its earlier classes still exist."""

import sys
from dataclasses import make_dataclass
from types import ModuleType

import pytest

from zmqagents.errors import SerializationError
from zmqagents.runtime.serialization import CborSerializer, MsgpackSerializer
from zmqagents.runtime.serialization.registry import PayloadRegistry

CELL = """
from dataclasses import dataclass

@dataclass
class Size:
    width: int

@dataclass
class Frame:
    size: Size
"""


class WidthSerializer:
    type_name, data_content_type = "Frame", "text/width"

    def serialize(self, message):
        return bytes([message.size.width])

    def deserialize(self, payload):
        return frame_of(sys.modules["notebook"], payload[0])


@pytest.fixture
def notebook(monkeypatch):
    monkeypatch.setitem(sys.modules, "notebook", module := ModuleType("notebook"))
    exec(CELL, vars(module))
    return module


def frame_of(notebook, width):
    return notebook.Frame(notebook.Size(width))


@pytest.mark.parametrize("is_added_again", [False, True])
@pytest.mark.parametrize(
    "serializer_of", [lambda _: [], MsgpackSerializer, CborSerializer, lambda _: WidthSerializer()]
)
def test_messages_of_every_definition_are_sent_under_one_name(notebook, serializer_of, is_added_again):
    sender, receiver, frames = PayloadRegistry(), PayloadRegistry(), [frame_of(notebook, 0)]
    sender.add(serializer_of(notebook.Frame))
    formats = sender.encode(frames[0], {})[:2]
    for width in (1, 2):
        exec(CELL, vars(notebook))
        frames.append(frame_of(notebook, width))
    receiver.add_class(notebook.Frame)
    for registry in [receiver, sender][: 1 + is_added_again]:
        registry.add(serializer_of(notebook.Frame))
    for width in (1, 2, 0, 1, 2):
        encoded = sender.encode(frames[width], {})
        assert (encoded[:2], receiver.decode(*encoded)) == (formats, frame_of(notebook, width))


def test_serializer_of_an_earlier_definition_drops_no_new_field(notebook):
    sender, receiver = PayloadRegistry(), PayloadRegistry()
    sender.add(MsgpackSerializer(notebook.Size))
    exec(CELL.replace("width: int", "width: int\n    height: int = 0"), vars(notebook))
    receiver.add(MsgpackSerializer(notebook.Size))
    assert receiver.decode(*sender.encode(notebook.Size(1, 2), {})) == notebook.Size(1, 2)


def test_two_classes_from_one_factory_are_no_redefinition():
    registry, (one, other) = PayloadRegistry(), (make_dataclass("Frame", [name]) for name in ("width", "height"))
    registry.encode(one(1), {})
    with pytest.raises(SerializationError, match="type_name"):
        registry.encode(other(1), {})
