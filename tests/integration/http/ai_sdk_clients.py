"""The AI SDK's own client, in Node.js, set up as in the manual."""

import contextlib
import itertools

import pytest

from tests.integration.http.node_clients import node_client
from tests.support.effort import soak

OLDEST, NEWEST = "6.0.250", "7.1.27"
BETWEEN = "6.0.359", "7.0.70"
VERSIONS = [OLDEST, NEWEST, *soak(*BETWEEN)]
newest_in_ci = pytest.mark.parametrize("page", [NEWEST, *soak(OLDEST, *BETWEEN)], indirect=True)
"""For a test of the server's rules rather than of its chunks."""


def alternating(name, values, first=OLDEST):
    """Parametrizes a test so that its ``page`` has the oldest and the newest version in turn. The others are soaks."""
    sampled = itertools.cycle([OLDEST, NEWEST] if first == OLDEST else [NEWEST, OLDEST])
    cells = [
        pytest.param(version, value, marks=() if version == chosen else pytest.mark.soak)
        for value, chosen in zip(values, sampled, strict=False)
        for version in (OLDEST, NEWEST, *BETWEEN)
    ]
    return pytest.mark.parametrize(("page", name), cells, indirect=["page"])


@contextlib.asynccontextmanager
async def ai_sdk_page(version, url):
    async with node_client("ai_sdk_client.cjs", f"ai-sdk-{version}", f"ai@{version}", "zod@4.7.4") as program:
        yield Page(program, url, can_reset=not version.startswith("6."))


def chat_request(text, message_id="m1", chat="c", **more):
    return {
        "id": chat,
        "messages": [{"id": message_id, "role": "user", "parts": [{"type": "text", "text": text}]}],
        **more,
    }


class Page:
    """One browser tab. Its methods wait until the chat is idle, and return the outline of its messages."""

    def __init__(self, program, url, *, can_reset):
        self.program, self.url, self.can_reset = program, url, can_reset

    async def open(self, name="support", chat="c", token="ann", *, plain=False):
        """A plain page sends its whole chat with each message."""
        self.address = {"api": f"{self.url}/ai-sdk/{name}", "id": chat, "token": token, "plain": plain}
        await self.program.tell("open", **self.address)
        return await self.call("load")

    async def reload(self):
        """Checks that the history and the replayed answer agree."""
        await self.program.tell("open", **self.address)
        loaded = await self.call("load")
        assert (await self.call("resumeStream"), self.error, self.requests) == (loaded, None, ["GET"])
        return loaded

    async def start(self, method, argument=None, **options):
        await self.program.tell(method, argument=argument, options=options)

    async def finish(self, method):
        report = (await self.program.report(method))["value"]
        self.messages, self.error = report["messages"], report["error"]
        self.requests, self.own_calls = report["requests"], report["ownCalls"]
        return outline(self.messages)

    async def call(self, method, argument=None, **options):
        await self.start(method, argument, **options)
        return await self.finish(method)

    async def send(self, text, **body):
        return await self.call("sendMessage", {"text": text}, body=body)

    async def edit(self, index, text, **body):
        return await self.call("sendMessage", {"text": text, "messageId": self.messages[index]["id"]}, body=body)

    def decision(self, approved=True, **more):
        """Returns the answer to the first open approval."""
        return {"id": self.parts(state="approval-requested")[0]["approval"]["id"], "approved": approved, **more}

    async def decide(self, approved=True, **more):
        return await self.call("addToolApprovalResponse", self.decision(approved, **more))

    async def answer(self, **result):
        call_id = self.parts(type="tool-question", state="input-available")[0]["toolCallId"]
        return await self.call("addToolOutput", {"tool": "question", "toolCallId": call_id, **result})

    def parts(self, **members):
        """Returns the parts of the last message that have these members."""
        return [part for part in self.messages[-1]["parts"] if members.items() <= part.items()]

    async def shows(self, last):
        """Waits until the outline ends with this line."""
        while outline((await self.program.report("changed"))["messages"])[-1:] != [last]:
            pass


def outline(messages):
    """Returns a line for each part that a reader sees."""
    return [
        "> " * (message["role"] == "user") + line_of(part)
        for message in messages
        for part in message["parts"]
        if part["type"] != "step-start"
    ]


def line_of(part):
    kind = part["type"]
    if kind.startswith("tool-"):
        return f"{kind.removeprefix('tool-')}: {part.get('output', part.get('errorText', part['state']))}"
    if kind == "data-request":
        return f"[{part['data']['state']}]"
    return part["text"] if kind == "text" else f"{kind}: {part.get('text', part.get('data', part.get('mediaType')))}"
