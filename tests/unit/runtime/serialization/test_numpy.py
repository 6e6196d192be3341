"""A declared array arrives with its dtype, shape and values. Any other is refused, with advice."""

import json
import subprocess
import sys
from dataclasses import dataclass, make_dataclass
from typing import Annotated, Any

import numpy as np
import pytest
from numpy.testing import assert_array_equal
from numpy.typing import NDArray
from pydantic import AfterValidator, BeforeValidator, PlainSerializer

from tests.unit.runtime.serialization.test_fidelity import arrived, in_dataclass, in_model
from zmqagents.errors import SerializationError
from zmqagents.runtime.serialization import CborSerializer, JsonSerializer, MsgpackSerializer

GRID = np.arange(6, dtype="uint8").reshape(2, 3)
holders = pytest.mark.parametrize("holder", [in_dataclass, in_model])


@dataclass
class Picture:
    pixels: np.ndarray


@dataclass
class Brightened:
    pixels: np.ndarray
    layers: list[np.ndarray]

    def __post_init__(self):
        self.pixels += 1


@pytest.mark.parametrize("serializer", [JsonSerializer, MsgpackSerializer, CborSerializer])
@pytest.mark.parametrize(
    "array",
    [
        GRID.T,
        GRID[:, ::-2],
        np.array(7),
        np.empty((0, 3)),
        np.array([np.nan, np.inf], ">f2"),
        *(GRID.astype(dtype) for dtype in (bool, complex, str, bytes, "datetime64[ns]", "timedelta64[15m]")),
    ],
)
def test_array_arrives_equal_and_writable(serializer, array):
    codec = serializer(Picture)
    got = codec.deserialize(codec.serialize(Picture(array))).pixels
    assert_array_equal(got, array, strict=True)
    assert got.flags.writeable


@holders
@pytest.mark.parametrize("declared", [np.ndarray, NDArray[np.uint8]])
def test_array_travels_in_unions_and_containers(holder, declared):
    for annotation in (declared, declared | None, declared | str | dict[str, int]):
        assert_array_equal(arrived(holder(annotation, GRID)).value, GRID, strict=True)
    assert_array_equal(arrived(holder(dict[str, list[declared]], {"a": [GRID]})).value["a"][0], GRID, strict=True)


def test_post_init_does_not_change_an_array_twice():
    assert_array_equal(arrived(Brightened(GRID.copy(), [GRID])).pixels, GRID + 1)


@holders
@pytest.mark.parametrize(
    ("annotation", "value", "advice"),
    [
        (np.ndarray, GRID.astype(object), "tolist"),
        (np.ndarray, np.zeros(2, [("x", "i4")]), "tolist"),
        (np.ndarray, np.ma.masked_equal(GRID, 1), "filled"),
        (np.ndarray, GRID.view(np.recarray), "asarray"),
        (Any, GRID, "declared as plain numpy.ndarray"),
        (np.poly1d, np.poly1d([1]), "add_message_serializer"),
    ],
)
def test_refusal_names_the_field_and_the_way_out(holder, annotation, value, advice):
    with pytest.raises(SerializationError, match=f"value: .*{advice}"):
        arrived(holder(annotation, value))


@pytest.mark.parametrize("message", [GRID, [GRID], in_model(Annotated[np.ndarray, AfterValidator(abs)], GRID)])
def test_array_outside_a_plain_field_is_refused_with_advice(message):
    with pytest.raises(SerializationError, match="declared as plain numpy"):
        arrived(message, Picture)


@pytest.mark.parametrize(
    "header", [{"shape": [1 << 40]}, {"shape": [1 << 70]}, {"shape": ["1"]}, {"dtype": "|O"}, {"dtype": "<U99999999"}]
)
def test_header_that_contradicts_its_bytes_is_refused(header):
    payload = json.dumps({"pixels": {"dtype": "<i8", "shape": [1], "data": "AQAAAAAAAAA="} | header})
    with pytest.raises(SerializationError, match=r"pixels: (malformed|expected an) array"):
        JsonSerializer(Picture).deserialize(payload.encode())


@pytest.mark.parametrize("annotation", [NDArray[np.uint8], np.ndarray | list[int]])
def test_list_in_place_of_an_array_stays_plain_json(annotation):
    cls = make_dataclass("Holder", [("value", annotation)])
    assert JsonSerializer(cls).fits(cls([1, 2]))
    assert arrived(cls([1, 2])) == cls([1, 2])


def test_array_in_a_list_field_is_still_converted():
    assert arrived(in_dataclass(list[list[int]], GRID)).value == GRID.tolist()


def test_models_own_conversion_has_priority():
    as_list = Annotated[np.ndarray, BeforeValidator(lambda v: np.array(v)), PlainSerializer(lambda v: v.tolist())]  # noqa: PLW0108
    message = in_model(as_list, [1, 2])
    assert JsonSerializer(type(message)).fits(message)
    assert arrived(message).value.tolist() == [1, 2]


@pytest.mark.slow
def test_serialization_does_not_import_numpy():
    program = (
        "import dataclasses, sys, zmqagents;"
        "cls = dataclasses.make_dataclass('Note', [('text', bytes | None)]);"
        "zmqagents.MsgpackSerializer(cls).serialize(cls(b'a'));"
        "sys.exit('numpy' in sys.modules)"
    )
    subprocess.run([sys.executable, "-c", program], check=True)
