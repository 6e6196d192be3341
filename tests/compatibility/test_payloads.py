"""Each release and this version read each other's payloads."""

import ast

from tests.compatibility import payloads
from tests.compatibility.releases import run_python
from zmqagents.runtime.serialization import TaggedJsonSerializer


def test_payloads_cross_in_both_directions(earlier):
    cases = payloads.cases(TaggedJsonSerializer)
    ours = [serializer.serialize(message) for serializer, message in cases]
    theirs = ast.literal_eval(run_python(earlier, payloads.__file__, repr(ours)))
    for (serializer, message), payload in zip(cases, theirs, strict=True):
        assert serializer.deserialize(payload) == message
