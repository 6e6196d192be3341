"""Open requests and an interrupted turn in each framework. No call of a model or a tool is repeated."""

import json

import pytest

from tests.compatibility import helpdesk
from tests.compatibility.claims import logged
from tests.compatibility.stored.scene import releases_from
from zmqagents.conversations import InputRequiredError

RELEASES = releases_from("0.3.0")

BEFORE_REFUND = ["model-1-0", "stock", "model-1-1", "model-2-0", "lookup", "model-2-1"]


async def begin(scene):
    runtime = scene.runtime()
    desk = await helpdesk.host_desks(runtime, scene.folder / "log", is_repaired=False)
    await runtime.start()
    for framework in helpdesk.FRAMEWORKS:
        await helpdesk.leave_open(runtime, desk, framework)
    await helpdesk.leave_graph_open(runtime)


async def answer(chat, value):
    """The response to answering the one open request."""
    [request] = await chat.pending()
    return await (await chat.answer({request.id: value})).result()


async def grant(chat, log):
    assert [(request.kind, request.tool) for request in await chat.pending()] == [("approval", "refund")]
    with pytest.raises(InputRequiredError):
        await chat.send("stock")
    assert (await answer(chat, True)).text == "stock / lookup refund <lookup> <refund>"
    assert (await chat.send("stock", turn_id="first")).text == "stock <stock>"
    assert logged(log, chat.id) == sorted([*BEFORE_REFUND, "refund", "model-2-2"])

    assert (await chat.send("lookup")).text == "stock / lookup refund / lookup <lookup>"
    said = [entry.text for entry in await chat.history() if entry.role == "user" and entry.text]
    assert said == ["stock", "lookup refund", "lookup"]


async def deny(chat, log):
    assert (await answer(chat, False)).text == "stock / lookup refund <lookup>"
    assert logged(log, chat.id) == sorted([*BEFORE_REFUND, "model-2-2"])


async def dismiss(chat, log):
    await chat.dismiss(keep=False)
    assert (await chat.send("stock")).text == "stock / stock <stock>"
    assert "refund" not in logged(log, chat.id)


async def answer_second_question(chat, log):
    assert (await answer(chat, True)).text == "lookup,close <close-moved> <lookup>"
    assert logged(log, chat.id) == ["close-moved", "lookup", "model-1-0", "model-1-2"]


async def await_interrupted_turn(chat, log):
    assert (await chat.turn("first").result()).text == "lookup,stock ship <lookup> <ship> <stock>"
    assert logged(log, chat.id) == ["lookup", "model-1-0", "model-1-2", "model-1-3", "ship", "stock"]


ENDINGS = {
    "approved": grant,
    "denied": deny,
    "dismissed": dismiss,
    "asking": answer_second_question,
    "interrupted": await_interrupted_turn,
}


async def finish(scene):
    runtime, log = scene.runtime(), scene.folder / "log"
    await helpdesk.host_desks(runtime, log)
    await runtime.start()
    for framework in helpdesk.FRAMEWORKS:
        for case, end in ENDINGS.items():
            await end(helpdesk.chat(runtime, framework, case), log)
    for case, answers in {"question": ["Order 7", True], "breakpoint": [True]}.items():
        chat = helpdesk.chat(runtime, "graph", case)
        responses = [await answer(chat, value) for value in answers]
        assert json.loads(responses[-1].text) == ["Hello", "<draft>", "Order 7"]
        assert logged(log, chat.id) == ["draft", "send"]
