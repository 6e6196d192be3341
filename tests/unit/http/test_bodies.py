"""The JSON that clients get for a payload with a type table."""

import json

from zmqagents.http.bodies import plain_payload
from zmqagents.runtime.serialization.content_types import JSON, TAGGED_JSON
from zmqagents.runtime.serialization.registry import PayloadRegistry


def test_value_is_cut_out_of_tagged_json_as_it_was_written():
    _, content_type, payload = PayloadRegistry().form_of({"pair": (1, "é😀"), "value": None})
    assert content_type == TAGGED_JSON
    assert plain_payload(content_type, payload) == (JSON, '{"pair":[1,"é😀"],"value":null}'.encode())


def test_lone_surrogate_in_tagged_json_becomes_a_question_mark():
    _, content_type, payload = PayloadRegistry().form_of({"pair": ("cut \ud83d", "\ude00 too")})
    assert json.loads(plain_payload(content_type, payload)[1]) == {"pair": ["cut ?", "? too"]}
