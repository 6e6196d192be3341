"""A replayed result has its original classes, and only what can't be restored is a loss."""

import time
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass
from http import HTTPStatus
from types import MappingProxyType
from typing import Any

import msgspec
import pytest
from pydantic import BaseModel

from zmqagents.runtime.durable.core.entries import Entry
from zmqagents.runtime.durable.replay.outcomes import OutcomeCodec
from zmqagents.runtime.durable.store.storage import Codec
from zmqagents.runtime.serialization.exceptions import ExceptionRegistry
from zmqagents.runtime.serialization.registry import PayloadRegistry

STEP = Entry("step", (("load", 0),), 0, outcome="done")


@dataclass(frozen=True)
class Tally:
    counts: dict[str, int] | None = None
    status: int = 200


class Page(BaseModel):
    value: Any = None


def outcomes():
    return OutcomeCodec(Codec(PayloadRegistry(), ExceptionRegistry(), 1 << 20))


@pytest.mark.parametrize(
    "result",
    [
        Tally(Counter("tea"), HTTPStatus.OK),
        Tally(OrderedDict(b=1, a=2)),
        Page(value=defaultdict(list, {1: [Tally(Counter("tea"))]})),
        (Page(), Page(value=deque([1], maxlen=3))),
        frozendict(page=Tally(status=HTTPStatus.OK)),
        [MappingProxyType({"tea": 1})],
        time.gmtime(0),
    ],
    ids=repr,
)
def test_result_is_replayed_with_its_classes(result):
    replayed, _, output = outcomes().decode(STEP, outcomes().encode(STEP, result, None, ()))
    assert (repr(replayed), output.loss) == (repr(result), "")


def test_what_cannot_be_restored_remains_a_loss():
    body = outcomes().encode(STEP, [Tally(Counter("tea")), defaultdict(lambda: 1)], None, ())
    assert outcomes().decode(STEP, body)[2].loss == "the class defaultdict of result[1]"


def test_loss_that_release_0_13_0_has_stored_is_ignored():
    stored = msgspec.msgpack.decode(outcomes().encode(STEP, Tally(), None, ()))
    body = msgspec.msgpack.encode(stored | {"loss": "the time zone of result.at"})
    replayed, _, output = outcomes().decode(STEP, body)
    assert (replayed, output.loss) == (Tally(), "")
