"""Each release and this version read each other's payloads."""

import ast
import json
from collections import Counter

import pytest

from tests.compatibility import payloads
from tests.compatibility.releases import run_python
from tests.support.effort import soak
from zmqagents import __version__
from zmqagents.runtime.serialization import TaggedJsonSerializer


def test_payloads_cross_in_both_directions(earlier):
    cases = payloads.cases(TaggedJsonSerializer)
    ours = [serializer.serialize(message) for serializer, message in cases]
    theirs = ast.literal_eval(run_python(earlier, payloads.__file__, repr(ours)))
    for (serializer, message), payload in zip(cases, theirs, strict=True):
        assert serializer.deserialize(payload) == message


@pytest.mark.slow
@pytest.mark.real_start
@pytest.mark.parametrize("count", [800, *soak(2_500)])
def test_generated_messages_have_the_payloads_and_identities_of_0_10_0(python, monkeypatch, count):
    monkeypatch.setenv("PYTHONHASHSEED", "1")  # so that both write a set in the same order
    program = ("-m", "tests.compatibility.generated", str(count))
    theirs = json.loads(python("0.10.0", *program))
    ours = json.loads(python(__version__, *program))

    assert (theirs["version"], ours["version"]) == ("0.10.0", __version__)
    for own, other in zip(ours["messages"], theirs["messages"], strict=True):
        assert own == other
    kinds = Counter(kind for message in ours["messages"] for kind in message["kinds"])
    assert min(kinds[kind] for kind in ("plain", "unset", "types", "sorted", "refused")) > count / 100
