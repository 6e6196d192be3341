"""A page's component for a tool's result also works after a reload."""

import pytest

from tests.integration.conversations.conformance.script import Log
from tests.integration.http import clerks
from tests.integration.http.ai_sdk.test_routes import chat_request
from tests.integration.http.doors import door_of
from tests.integration.http.servers import all_events
from zmqagents.conversations import host

pytestmark = pytest.mark.slow


async def export() -> dict:
    """Returns more than the history keeps."""
    return {"receipt": "Receipt-export", "rows": [{"number": number, "text": "tea " * 250} for number in range(5)]}


@pytest.mark.parametrize("framework", clerks.CLERKS)
async def test_large_result_has_the_same_type_live_and_after_a_reload(worker, serve, framework, tmp_path, monkeypatch):
    monkeypatch.setattr(Log, "folder", tmp_path)
    monkeypatch.setattr(clerks, "export", export)
    await host(worker, clerks.CLERKS[framework](), name="clerk")
    client = await serve(conversations=["clerk"])
    events = await all_events(client, "/ai-sdk/clerk", "POST", json=chat_request("<m1 export>"))
    [live] = [event.data["output"] for event in events if event.data["type"] == "tool-output-available"]
    [stored] = [part for part in (await client.get("/ai-sdk/clerk/c")).json()[-1]["parts"] if "output" in part]
    assert (type(stored["output"]), stored["toolMetadata"]) == (type(live), {"abridged": True})
    if isinstance(live, dict):  # the other frameworks turn a result into a string themselves
        assert [row["number"] for row in stored["output"]["rows"]] == [0, 1, 2, 3, 4]


async def test_ag_ui_marks_a_result_only_if_the_page_lacks_the_whole(worker, serve, tmp_path, monkeypatch):
    monkeypatch.setattr(Log, "folder", tmp_path)
    monkeypatch.setattr(clerks, "export", export)
    await host(worker, clerks.pydantic_ai(), name="clerk")
    async with door_of("ag_ui", await serve(conversations=["clerk"])) as door:
        await door.send("<m1 export>")
        for is_reloaded in (False, True):
            if is_reloaded:
                await door.reload()
            await door.run(messages=door.report["messages"][1:])  # a missing message causes a snapshot
            [result] = [message for message in door.report["messages"] if message["role"] == "tool"]
            assert result.get("metadata") == ({"abridged": True} if is_reloaded else None)
