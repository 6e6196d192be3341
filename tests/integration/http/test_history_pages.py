"""``last`` and ``before``."""

from tests.integration.http.servers import problem, take_turn

CHAT = "/conversations/support/c"


async def test_history_is_read_in_pages_that_all_have_the_open_requests(client):
    assert (await client.get(CHAT, params={"last": 2})).json()["earlier"] is False
    await take_turn(client, "m1", text="Hello")
    await take_turn(client, "m2", text="Hello", replaces="m1")
    await take_turn(client, "m3", text="Hello")
    requests = (await take_turn(client, "m4", text="refund"))["response"]["requests"]
    whole = (await client.get(CHAT)).json()["history"]

    for query, turns, earlier in [
        ({"last": 0}, [], True),
        ({"last": 3}, ["m2", "m3", "m4"], True),
        ({"last": 4}, ["m1", "m2", "m3", "m4"], False),
        ({"last": 1, "before": "m3"}, ["m2"], True),
        ({"last": 2, "before": "m3"}, ["m1", "m2"], False),
        ({"last": 2, "before": "m1"}, [], False),
        ({"before": "m4"}, ["m1", "m2", "m3"], False),
    ]:
        history = [entry for entry in whole if entry["turn_id"] in turns]
        expected = {"history": history, "requests": requests, "active_turn": None, "earlier": earlier}
        assert (await client.get(CHAT, params=query)).json() == expected, query


async def test_invalid_parameter_is_named(client):
    await take_turn(client, "m1", text="Hello")
    invalid = {"last": ["", "-1", "1.5", "all", "1" * 10], "before": ["", "unknown"]}
    for name, values in invalid.items():
        for value in values:
            response = await client.get(CHAT, params={name: value})
            assert (*problem(response), response.json()["field"]) == (422, "invalid-request", name)
