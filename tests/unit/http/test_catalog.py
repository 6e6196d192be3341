"""The HTTP server validates messages against the schemas that hosts send it."""

import pytest

from zmqagents.http.catalog import ServedMessage
from zmqagents.http.problems import ProblemError
from zmqagents.runtime.calls.agent_operations import MessageSchemas


def referring_to(reference):
    schema = {"properties": {"count": {"$ref": reference}}, "$defs": {"Count": {"type": "integer"}}}
    return ServedMessage(MessageSchemas(schema))


def test_only_references_within_the_schema_are_followed(tmp_path):
    outside = tmp_path / "count.json"
    outside.write_text('{"type": "integer"}')

    referring_to(outside.as_uri()).validate({"count": "many"})  # left to the host
    with pytest.raises(ProblemError, match="count: the value is not of type"):
        referring_to("#/$defs/Count").validate({"count": "many"})
