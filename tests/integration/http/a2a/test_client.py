"""A2A, through the SDK's client."""

import contextlib
import json

import pytest
from a2a.client import ClientConfig, ClientFactory
from a2a.types import a2a_pb2 as pb
from a2a.utils import errors
from google.protobuf import json_format
from google.protobuf.json_format import MessageToDict, ParseDict
from langchain_core.messages import HumanMessage
from langgraph.graph import START, MessagesState, StateGraph

from tests.integration.conversations.plain import KeepingAdapter, PlainAgent
from tests.integration.http import shop
from tests.integration.http.a2a_clients import STATE, TaskTracker, connect, message
from tests.integration.http.servers import BOB, all_events
from tests.integration.http.shop import SECRET
from tests.integration.http.test_leaks import assistant
from zmqagents import ConfigError
from zmqagents.conversations import TextDelta, ToolCall, ToolResult, host
from zmqagents.conversations.messages import TextEdit
from zmqagents.conversations.tool_errors import MASK
from zmqagents.http import turns

VERSION = {"a2a-version": "1.0"}
USER, AGENT = pb.Role.ROLE_USER, pb.Role.ROLE_AGENT


@pytest.fixture(params=["JSONRPC", "HTTP+JSON"])
async def agent(request, client):
    return await connect(client, request.param)


@pytest.fixture
async def rpc(client):
    return await connect(client)


async def send(agent, *parts, **fields):
    """The task as its stream has left it."""
    return await TaskTracker().read(agent.send_message(message(*parts, **fields)))


async def test_context_is_a_conversation_and_a_task_streams_its_turn(agent, client):
    first = await send(agent, "Hello")
    assert (first.states, first.chunks) == (
        ["SUBMITTED", "WORKING", "COMPLETED"],
        ["Turn ", "1", ""],
    )
    second = await send(agent, "Again", context_id=first.context_id)
    task = await agent.get_task(pb.GetTaskRequest(id=second.id))
    assert (second.text, task.artifacts[0].parts[0].text, task.history[0].parts[0].text) == (
        "Turn 2",
        "Turn 2",
        "Again",
    )
    assert len((await client.get(f"/conversations/support/{first.context_id}")).json()["history"]) == 4
    with pytest.raises(errors.TaskNotCancelableError):
        await agent.cancel_task(pb.CancelTaskRequest(id=first.id))
    with pytest.raises(errors.UnsupportedOperationError):
        await send(agent, "More", task_id=first.id)
    with pytest.raises(errors.TaskNotFoundError):
        await agent.get_task(pb.GetTaskRequest(id="unknown"))


async def test_open_request_is_input_required_and_its_answer_continues_the_task(rpc):
    task = await send(rpc, "refund")
    text, data = task.status.message.parts
    [request] = MessageToDict(data.data)["requests"]
    assert (task.states[-1], text.text, request["kind"]) == ("INPUT_REQUIRED", "Refund order 7?", "approval")
    for fields in ({"task_id": task.id}, {"context_id": task.context_id}):
        with pytest.raises(errors.InvalidParamsError):
            await send(rpc, "perhaps", **fields)
    async with contextlib.aclosing(rpc.subscribe(pb.SubscribeToTaskRequest(id=task.id))) as subscription:
        subscriber = TaskTracker()
        subscriber.apply(await anext(subscription))
        for _ in range(2):  # the second is a retry
            done = await send(rpc, "Yes", task_id=task.id, message_id="answer")
            assert (done.id, done.states[-1], done.text) == (task.id, "COMPLETED", "Refunded.")
        await subscriber.read(subscription)
    assert (subscriber.states[0], subscriber.states[-1], subscriber.text) == (
        "INPUT_REQUIRED",
        "COMPLETED",
        "Refunded.",
    )
    history = (await rpc.get_task(pb.GetTaskRequest(id=task.id))).history
    assert [one.role for one in history] == [USER, AGENT, AGENT, USER, AGENT, AGENT]
    call, asked, answer, result, response = contents(history[1:])
    assert (call["has_result"], asked, answer) == (False, "Refund order 7?", {"answers": {request["id"]: True}})
    assert (result["result"], response) == ("Refunded.", "Refunded.")
    assert (task.messages, subscriber.messages) == ([history[1], history[2]], [history[2], history[4]])


async def test_request_tells_when_it_expires(serve, worker):
    await host(worker, PlainAgent(shop.respond, "till"), adapter=KeepingAdapter, answer_timeout_s=3_600)
    client = await serve(worker, conversations=["till"])
    task = (await post(client, {"text": "refund"}, name="till", contextId="c")).json()["task"]
    [request] = task["status"]["message"]["parts"][1]["data"]["requests"]
    assert request["expires"] == (await client.get("/conversations/till/c")).json()["requests"][0]["expires"]


def contents(messages):
    """Of the first part of each."""
    return [one.parts[0].text or MessageToDict(one.parts[0].data) for one in messages]


async def test_history_has_the_whole_turn_for_each_way_of_asking_but_nothing_private(serve, worker):
    async def respond(turn):
        await turn.emit(TextDelta("At 9:40.", "planner"))
        await turn.emit(TextEdit("They look poor.", "critic", is_internal=True))
        await turn.emit(ToolCall("c1", "note", {"time": "9:40"}))
        await turn.emit(ToolResult("c1", "note", SECRET, is_error=True))
        return "Noted."

    await host(worker, PlainAgent(respond, "travel"), adapter=KeepingAdapter)
    client = await serve(worker, conversations=["travel"])
    agent = await connect(client, name="travel")
    streamed = await send(agent, "When?", context_id="c", message_id="m1")
    task = await agent.get_task(pb.GetTaskRequest(id=streamed.id))
    question, answer, call, response = contents(task.history)
    assert (question, answer, response, streamed.text) == ("When?", "At 9:40.", "Noted.", "Noted.")
    assert (call["name"], call["arguments"], call["result"]) == ("note", {"time": "9:40"}, MASK)
    assert (task.history[1].metadata["source"], streamed.messages) == ("planner", task.history[1:3])
    blocking = (await post(client, {"text": "When?"}, name="travel", contextId="d")).json()["task"]
    assert contents(ParseDict(blocking, pb.Task()).history) == contents(task.history)
    assert blocking == (await client.get(f"/a2a/travel/tasks/{blocking['id']}", headers=VERSION)).json()
    assert (await agent.get_task(pb.GetTaskRequest(id=task.id, history_length=2))).history == task.history[2:]


async def test_stream_does_not_repeat_the_texts_that_the_response_joins(serve, worker):
    async def respond(turn):
        for text, source in (("Tea.", "ann"), ("Coffee.", "bob")):
            await turn.emit(TextDelta(text, source))
        return "Tea.\nCoffee."

    await host(worker, PlainAgent(respond, "panel"), adapter=KeepingAdapter)
    streamed = await send(await connect(await serve(worker, conversations=["panel"]), name="panel"), "Drinks?")
    assert (streamed.text, list(streamed.messages)) == ("Tea.\nCoffee.", [])


@pytest.mark.parametrize(("output_keys", "state"), [(["next"], [{"data": {"next": "END"}}]), (None, [])])
async def test_supervisors_artifact_has_its_workers_answer(serve, worker, output_keys, state):
    class State(MessagesState):
        next: str

    nodes = [
        ("researcher", lambda _: {"messages": [HumanMessage("Tea is a leaf.", name="researcher")]}),
        ("supervisor", lambda _: {"next": "END"}),
    ]
    graph = StateGraph(State).add_sequence(nodes).add_edge(START, "researcher").compile()
    await host(worker, graph, name="team", output_keys=output_keys)
    client = await serve(worker, conversations=["team"])
    [artifact] = (await post(client, {"text": "Tea?"}, name="team")).json()["task"]["artifacts"]
    data = [{**one, "mediaType": "application/json"} for one in state]
    assert artifact["parts"] == [*data, {"text": "Tea is a leaf."}]
    shown = []
    async for event in (await connect(client, name="team")).send_message(message("Tea?")):
        if event.HasField("artifact_update"):
            parts = MessageToDict(event.artifact_update.artifact)["parts"]
            shown = [*shown, *parts] if event.artifact_update.append else parts
    assert [part for part in shown if part != {"text": ""}] == artifact["parts"]


async def test_cancelling_ends_a_running_task_and_one_that_needs_input(rpc, gate):
    async with contextlib.aclosing(rpc.send_message(message(f"wait {gate}", context_id="c"))) as events:
        running = await TaskTracker().read(events, until="Thinking")
        assert (await rpc.cancel_task(pb.CancelTaskRequest(id=running.id))).status.state == STATE["CANCELED"]
        await running.read(events)
    assert (running.states[-1], running.text) == ("CANCELED", "")
    asking = await send(rpc, "ask", context_id="c")
    assert (await rpc.cancel_task(pb.CancelTaskRequest(id=asking.id))).status.state == STATE["CANCELED"]
    assert (await send(rpc, "Hello", context_id="c")).text == "Turn 1"


async def test_blocking_send_carries_files_and_data_both_ways(client):
    blocking = await ClientFactory(ClientConfig(streaming=False, httpx_client=client)).create_from_url(
        str(client.base_url)
    )
    parts = [
        pb.Part(raw=b"\xff", media_type="image/png", filename="a.png"),
        pb.Part(url="https://example.com/", media_type="text/html"),
        ParseDict({"data": {"n": [1]}, "mediaType": "application/json"}, pb.Part()),
    ]
    [response] = [one async for one in blocking.send_message(message("attachments", *parts))]
    assert list(response.task.artifacts[0].parts) == [pb.Part(text="Here."), *parts]
    as_message = ParseDict({"data": {"a2a": "message"}}, pb.Part())
    [response] = [one async for one in blocking.send_message(message("attachments", as_message))]
    assert list(response.message.parts) == [pb.Part(text="Here.")]


async def test_artifact_ends_as_the_response_and_a_failure_reveals_nothing(rpc):
    assert (await send(rpc, "tool")).text == "Turn 1"
    failed = await send(rpc, "crash")
    assert (failed.states[-1], failed.text) == ("FAILED", "")
    assert SECRET not in str(failed.status) + str(await rpc.get_task(pb.GetTaskRequest(id=failed.id)))


async def test_repeated_message_is_one_task_and_a_reused_id_is_refused(rpc):
    same = {"context_id": "c", "message_id": "m1"}
    first, again = await send(rpc, "Hello", **same), await send(rpc, "Hello", **same)
    assert (again.id, again.text) == (first.id, "Turn 1")
    with pytest.raises(errors.InvalidParamsError, match="another message"):
        await send(rpc, "Other", **same)


async def test_listing_spans_the_contexts_of_its_own_user(rpc, client):
    made = [await send(rpc, text, context_id=c) for text, c in [("Hi", "a"), ("crash", "a"), ("Hi", "b"), ("ask", "b")]]

    async def listed(**filters):
        response = await rpc.list_tasks(pb.ListTasksRequest(**filters))
        return [task.id for task in response.tasks], response.next_page_token

    ids = [task.id for task in reversed(made)]
    first, token = await listed(page_size=3)
    assert (first, await listed(page_token=token)) == (ids[:3], (ids[3:], ""))
    assert await listed(context_id="a") == (ids[2:], "")
    assert await listed(status=STATE["INPUT_REQUIRED"]) == (ids[:1], "")
    client.headers.update(BOB)
    assert await listed() == await listed(context_id="a") == ([], "")
    for attempt in (
        rpc.get_task(pb.GetTaskRequest(id=ids[0])),
        rpc.cancel_task(pb.CancelTaskRequest(id=ids[0])),
        TaskTracker().read(rpc.subscribe(pb.SubscribeToTaskRequest(id=ids[0]))),
        send(rpc, "Bob", task_id=ids[0]),
    ):
        with pytest.raises(errors.TaskNotFoundError):
            await attempt


async def test_full_queue_is_a_429_in_the_form_of_each_transport(client, monkeypatch):
    monkeypatch.setattr(turns, "MAX_UNFINISHED_TURNS", 0)
    params, version = MessageToDict(message("Hello")), {"a2a-version": "1.0"}
    call = {"jsonrpc": "2.0", "id": 5, "method": "SendStreamingMessage", "params": params}
    for path, body, code in [("", call, -32603), ("/message:send", params, 429)]:
        response = await client.post(f"/a2a/support{path}", json=body, headers=version)
        assert (response.status_code, response.headers["retry-after"]) == (429, "1")
        assert (response.json()["error"]["code"], response.json().get("id")) == (code, body.get("id"))


async def post(client, *parts, name="support", **fields):
    message = {"messageId": "m1", "role": "ROLE_USER", "parts": parts, **fields}
    return await client.post(f"/a2a/{name}/message:send", json={"message": message}, headers=VERSION)


async def test_resent_first_message_is_the_same_task_on_every_server(serve):
    first, second = await serve(), await serve()
    task = (await post(first, {"text": "Hello"}, {"data": {"a": 1, "b": 2}}, metadata={"try": 1})).json()["task"]
    again = (await post(second, {"text": "Hello"}, {"data": {"b": 2, "a": 1}}, metadata={"try": 2})).json()["task"]
    assert (again["id"], again["artifacts"]) == (task["id"], task["artifacts"])
    assert len((await first.get(f"/conversations/support/{task['contextId']}")).json()["history"]) == 2
    assert (await post(first, {"text": "Other"})).json()["task"]["contextId"] != task["contextId"]
    first.headers.update(BOB)
    assert (await first.get(f"/a2a/support/tasks/{task['id']}", headers=VERSION)).status_code == 404


async def test_metadata_is_the_context_of_the_turn(client):
    metadata = {"locale": "de", "user": "bob", "page": 2}
    await post(client, {"text": "report"}, contextId="c", metadata=metadata)
    assert (await all_events(client, "/conversations/support/c/turns/m1/events"))[0].data["data"] == metadata


async def test_data_bypasses_protobuf_in_both_directions(client, monkeypatch):
    converted = []
    convert = json_format._Parser.ConvertMessage
    monkeypatch.setattr(json_format._Parser, "ConvertMessage", lambda *given: converted.append(1) or convert(*given))
    lookalike = {"raw": "e30=", "filename": "zmqagents.parts"}
    data = {"numbers": [2**60 + 1] * 1_000, "lookalike": lookalike}
    parts = [{"text": f"attachments {json.dumps(lookalike)}"}, {"raw": "_-8", "media_type": "a/b"}, {"data": data}]
    task = (await post(client, *parts, metadata=data)).json()["task"]
    echoed = [{"raw": "/+8=", "mediaType": "a/b"}, {"data": data, "mediaType": "application/json"}]
    assert task["artifacts"][0]["parts"] == [{"text": "Here."}, *echoed]
    assert task["history"][0]["parts"] == [parts[0], *echoed]
    assert len(converted) < 10
    assert (await post(client, {"text": "Hello"}, extensions=["a"] * 20_000)).status_code == 413


@pytest.mark.parametrize("part", [{}, 1, {"text": 1}, {"text": "a", "data": 1}, {"raw": "a"}, {"url": "file:///a"}])
async def test_invalid_part_is_refused(client, part):
    assert (await post(client, part)).status_code == 400


async def test_card_lists_the_media_types_that_the_agent_takes(serve, worker):
    await host(worker, assistant, name="chat")
    await host(worker, PlainAgent(shop.respond, "reader"), adapter=KeepingAdapter, media_types=["application/pdf"])
    client = await serve(worker, conversations=["chat", "reader", "support"])
    for name, media_types in {"chat": ["text/*", "image/*"], "reader": ["application/pdf"], "support": ["*/*"]}.items():
        card = (await client.get(f"/a2a/{name}/.well-known/agent-card.json")).json()
        assert card["defaultInputModes"] == ["text/plain", "application/json", *media_types]
    pdf = {"raw": "/w==", "mediaType": "application/pdf"}
    assert (await post(client, pdf, name="reader")).status_code == 200
    assert "CONTENT_TYPE_NOT_SUPPORTED" in (await post(client, pdf, name="chat")).text
    with pytest.raises(ConfigError, match="write a list"):
        await host(worker, assistant, media_types="image/*")
