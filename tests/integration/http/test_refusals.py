"""A turn that a guardrail has refused, as each kind of caller sees it."""

import pytest
from a2a.types import a2a_pb2 as pb

from tests.integration.conversations.plain import PlainAdapter, PlainAgent
from tests.integration.http.a2a_clients import TaskTracker, connect, message
from tests.integration.http.ag_ui_clients import ag_ui_client, texts
from tests.integration.http.servers import all_events
from tests.support.clusters import eventually
from zmqagents.conversations import Conversation, TextDelta, TurnResponse, host
from zmqagents.conversations.messages import REFUSAL_TEXT, dump
from zmqagents.http import user_key

GUARDRAIL = "no_homework"
REFUSED = TurnResponse("", refusal=GUARDRAIL)
CHAT = "/conversations/tutor/c"


async def respond(turn):
    if "late" in turn.input.text:
        await turn.emit(TextDelta("Let me see."))
    return REFUSED if "solve" in turn.input.text else "Hello."


@pytest.fixture
def ended():
    return []


@pytest.fixture
async def chat(worker, ended):
    await host(worker, PlainAgent(respond, "tutor"), adapter=PlainAdapter, on_turn_ended=ended.append)
    return Conversation(worker, "tutor", user_key("ann", "c"))


@pytest.fixture
async def client(serve, worker, chat):
    return await serve(worker, conversations=["tutor"])


async def test_refusal_reaches_each_way_of_taking_a_turn_and_the_history(chat):
    assert [await chat.send("solve", turn_id="repeated") for _ in range(2)] == [REFUSED] * 2
    assert [item async for item in chat.stream("solve")] == [REFUSED]
    assert await (await chat.submit("solve")).result() == REFUSED
    assert dump(await chat.send("hi")) == {"text": "Hello."}
    assert [entry.refusal for entry in await chat.history()] == [None, GUARDRAIL] * 3 + [None, None]


async def test_caller_that_sends_a_string_gets_a_fixed_text(worker, chat):
    assert await worker.send_message("solve", await chat.agent_id()) == REFUSAL_TEXT


async def test_refused_turn_is_reported_as_succeeded(chat, ended):
    await chat.send("solve", turn_id="1")
    await chat.send("hi", turn_id="2")
    await eventually(lambda: len(ended) == 2)
    assert {event.outcome for event in ended} == {"succeeded"}
    assert {event.turn_id: event.refusal for event in ended} == {"1": GUARDRAIL, "2": None}


async def test_archived_turn_retains_its_refusal(cluster):
    runtime = await cluster.host(max_message_bytes=1 << 20)
    await host(runtime, PlainAgent(respond), adapter=PlainAdapter)
    chat = Conversation(runtime, "plain", "c")
    for turn_id in "121":
        response = await chat.send("solve" * 30_000, turn_id=turn_id)
    assert response == TurnResponse(refusal=GUARDRAIL)
    given, refused, *_ = await chat.history()
    assert (len(given.text), given.refusal, refused.text, refused.refusal) == (150_000, None, "", GUARDRAIL)


async def test_json_routes_have_the_member_only_for_a_refused_turn(client, chat):
    await client.put(f"{CHAT}/turns/job", json={"text": "solve"})
    done = (await all_events(client, f"{CHAT}/turns/job/events"))[-1].data
    assert (done["state"], done["response"]["text"], done["response"]["refusal"]) == ("succeeded", "", GUARDRAIL)
    for text in ("solve", "hi"):  # these have no job
        await chat.send(text, turn_id=text)
    assert (await client.get(f"{CHAT}/turns/solve")).json()["response"] == done["response"]
    assert "refusal" not in (await client.get(f"{CHAT}/turns/hi")).json()["response"]
    history = (await client.get(CHAT)).json()["history"]
    assert [entry["refusal"] for entry in history if "refusal" in entry] == [GUARDRAIL] * 2
    schemas = (await client.get("/openapi.json")).json()["components"]["schemas"]
    assert all("refusal" in schemas[name]["properties"] for name in ("TurnResponse", "HistoryEntry"))


@pytest.mark.parametrize(("text", "said"), [("solve", []), ("solve late", ["Let me see."])])
async def test_ag_ui_streams_a_fixed_text_which_survives_a_reload(client, text, said):
    body = {"threadId": "c", "runId": "r", "messages": [{"id": "m1", "role": "user", "content": text}]}
    events = [event.data for event in await all_events(client, "/ag-ui/tutor", "POST", json=body)]
    assert [event["delta"] for event in events if "delta" in event] == [*said, REFUSAL_TEXT]
    async with ag_ui_client() as page:
        reloaded = await page.ask("run", url=f"{client.base_url}/ag-ui/tutor", token="ann", open="c")
    assert (events[-1]["type"], texts(reloaded)) == ("RUN_FINISHED", [text, *said, REFUSAL_TEXT])
    assert GUARDRAIL not in str([events, reloaded])


@pytest.mark.parametrize("text", ["solve", "solve late"])
async def test_a2a_task_completes_with_a_fixed_text(client, text):
    agent = await connect(client, name="tutor")
    streamed = await TaskTracker().read(agent.send_message(message(text)))
    assert (streamed.states[-1], streamed.text) == ("COMPLETED", REFUSAL_TEXT)
    task = await agent.get_task(pb.GetTaskRequest(id=streamed.id))
    assert [part.text for part in (*task.artifacts[0].parts, *task.history[-1].parts)] == [REFUSAL_TEXT] * 2
    assert GUARDRAIL not in str(task)
