"""Any exception description from a peer gives an exception that can be printed, copied, pickled and compared."""

from __future__ import annotations

import asyncio
import base64
import copy
import json
import pickle
import traceback
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from zmqagents.errors import RemoteCallError
from zmqagents.protocol.wire.frames import Error, ErrorCode
from zmqagents.runtime.serialization.exceptions import ExceptionRegistry

REGISTRY = ExceptionRegistry()
REGISTRY._add_tools()
NAMES = sorted(REGISTRY._classes)

NUMBERS = st.sampled_from([-(10**18), -17, -1, 0, 1, 2, 10**5, 10**12]) | st.integers()
TEXTS = st.text(max_size=6) | st.sampled_from(["utf-8", "\x1b[2J", "start", "\ud800"])
BYTES = st.binary(max_size=6).map(lambda content: {"base64": base64.b64encode(content).decode()})
SCALARS = st.none() | st.booleans() | NUMBERS | st.floats() | TEXTS | BYTES
VALUES = st.recursive(SCALARS, lambda inner: st.lists(inner, max_size=7) | st.dictionaries(TEXTS, inner, max_size=3))
ARGS = (
    st.lists(VALUES, max_size=6)
    | st.tuples(TEXTS, TEXTS | BYTES, NUMBERS, NUMBERS, TEXTS)  # of a UnicodeDecodeError or UnicodeEncodeError
    | st.tuples(TEXTS, NUMBERS, NUMBERS, TEXTS)  # of a UnicodeTranslateError
    | st.tuples(TEXTS, st.tuples(TEXTS, NUMBERS, NUMBERS, TEXTS, NUMBERS, NUMBERS))  # of a SyntaxError
    | st.tuples(NUMBERS, TEXTS, TEXTS, NUMBERS, TEXTS)  # of an OSError
)
OWN_NAMES = sorted({name for cls in REGISTRY._classes.values() for name in dir(cls)})
ATTRIBUTES = st.dictionaries(TEXTS | st.sampled_from(OWN_NAMES), VALUES, max_size=4)


@pytest.mark.slow
@given(name=st.sampled_from(NAMES), args=ARGS, attributes=ATTRIBUTES, notes=VALUES)
@example("UnicodeDecodeError", ["utf-8", {"base64": "eA=="}, -16, -15, "forged"], {}, None)
@example("UnicodeEncodeError", ["utf-8", "x", -16, -15, "forged"], {}, None)
@example("UnicodeTranslateError", ["x", -16, -15, "forged"], {}, None)
@example("UnicodeTranslateError", ["x", 0, 1, "forged"], {"start": -16, "end": -15}, None)
@example("SyntaxError", ["forged", ["x", 1, 1, "x", 1, 10**12]], {}, None)
@example("ImportError", ["forged"], {"name": "antigravity", "name_from": "x"}, None)
@example("ValueError", ["forged"], {"add_note": 1}, ["note"])
def test_any_remote_exception_description_gives_a_usable_exception(
    name: str, args: Any, attributes: dict[str, Any], notes: Any
) -> None:
    detail = json.dumps({"args": args, "attributes": attributes, "notes": notes, "traceback": "there"}).encode()
    error = REGISTRY.decode(Error(1, ErrorCode.RAISED, name, "text", detail), "mallory")

    assert isinstance(error, (REGISTRY._classes[name], RemoteCallError))
    assert not isinstance(error, (KeyboardInterrupt, SystemExit, GeneratorExit, StopIteration, asyncio.CancelledError))
    keeps_args = not name.startswith("autogen_core.tool_agent")  # nobody can copy these
    for one in (error, pickle.loads(pickle.dumps(error)), copy.copy(error)) if keeps_args else (error,):
        assert type(one) is type(error)
        assert str(one) == str(error)
        assert repr(one) == repr(error)
        assert len("".join(traceback.format_exception(one))) < 100_000
    assert error == error  # noqa: PLR0124 - some classes compare what they keep
    assert error != ValueError()
