"""A user of the agent "clerk" in each protocol, who does no more than that protocol's client offers.

``page`` and ``reload`` return what the user sees, as JSON text.
"""

import contextlib
import json
import uuid

from tests.integration.http.ag_ui_clients import ag_ui_client
from tests.integration.http.ai_sdk_clients import NEWEST, ai_sdk_page
from tests.integration.http.servers import all_events

CHAT = "/conversations/clerk/c"


class JsonDoor:
    def __init__(self, client):
        self.client = client

    async def _take_turn(self, turn_id, **body):
        (await self.client.put(f"{CHAT}/turns/{turn_id}", json=body)).raise_for_status()
        await all_events(self.client, f"{CHAT}/turns/{turn_id}/events")

    async def document(self):
        return (await self.client.get(CHAT)).raise_for_status().json()

    async def send(self, text):
        await self._take_turn(uuid.uuid4().hex, text=text)

    async def decide(self, is_approved):
        [request] = (await self.document())["requests"]
        await self._take_turn(uuid.uuid4().hex, answers={request["id"]: is_approved})

    async def _cancel(self, turn_id, **query):
        (await self.client.delete(f"{CHAT}/turns/{turn_id}", params=query)).raise_for_status()

    async def stop(self):
        await self._cancel((await self.document())["active_turn"]["id"], keep="true")

    async def dismiss(self):
        await self._cancel((await self.document())["history"][-1]["turn_id"], keep="true")

    async def catch_up(self):
        """Learns what has happened without this user."""

    async def page(self):
        return json.dumps((await self.document())["history"])

    reload = page


class UseChatDoor(JsonDoor):
    """The protocol has no dismissal, so a page uses that of the JSON routes."""

    def __init__(self, client, tab):
        super().__init__(client)
        self.tab = tab

    async def send(self, text):
        await self.tab.send(text)

    async def decide(self, is_approved):
        await self.tab.decide(is_approved)

    async def stop(self):
        (await self.client.delete("/ai-sdk/clerk/c/stream")).raise_for_status()

    async def dismiss(self):
        if self.tab.error is None:  # after a failed answer, the next message suffices
            await super().dismiss()
            await self.catch_up()

    async def catch_up(self):
        await self.tab.call("resumeStream")

    async def page(self):
        return json.dumps(self.tab.messages)

    async def reload(self):
        await self.tab.reload()
        return await self.page()


class AgUiDoor(JsonDoor):
    def __init__(self, client, program, user):
        super().__init__(client)
        self.program, self.user, self.report = program, user, None

    async def run(self, **fields):
        fresh = {"open": "c"} if self.report is None else {}
        url = f"{self.client.base_url}/ag-ui/clerk"
        self.report = await self.program.ask("run", **{"url": url, "token": self.user, **fresh, **fields})

    async def send(self, text):
        await self.run(add={"id": uuid.uuid4().hex, "content": text})

    async def decide(self, is_approved):
        [self.interrupt] = self.report["interrupts"]
        await self.run(resume=[{"interruptId": self.interrupt["id"], "status": "resolved", "payload": is_approved}])

    async def stop(self):
        await self._cancel((await self.document())["active_turn"]["id"])

    async def dismiss(self):
        [interrupt] = self.report["interrupts"] or [self.interrupt]
        await self.run(resume=[{"interruptId": interrupt["id"], "status": "cancelled"}])

    async def catch_up(self):
        await self.run(ignore=True)

    async def page(self):
        return json.dumps(self.report["messages"])

    async def reload(self):
        await self.run(open="c")
        return await self.page()


class A2aDoor(JsonDoor):
    def __init__(self, client):
        super().__init__(client)
        self.tasks = {}

    async def call(self, method, **params):
        body = {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}
        response = (await self.client.post("/a2a/clerk", json=body, headers={"a2a-version": "1.0"})).json()
        assert "result" in response, response
        return response["result"]

    def _note(self, task):
        self.tasks[task["id"]] = self.task = task

    async def send(self, text, **ids):
        message = {"messageId": uuid.uuid4().hex, "contextId": "c", "role": "ROLE_USER", "parts": [{"text": text}]}
        self._note((await self.call("SendMessage", message=message | ids))["task"])

    async def decide(self, is_approved):
        await self.send("yes" if is_approved else "no", taskId=self.task["id"])

    async def stop(self):
        [task] = (await self.call("ListTasks", contextId="c", status="TASK_STATE_WORKING"))["tasks"]
        await self.call("CancelTask", id=task["id"])

    async def dismiss(self):
        self._note(await self.call("CancelTask", id=self.task["id"]))

    async def catch_up(self):
        self._note(await self.call("GetTask", id=self.task["id"]))

    async def page(self):
        return json.dumps(list(self.tasks.values()))

    async def reload(self):
        listed = await self.call("ListTasks", contextId="c")
        return json.dumps([await self.call("GetTask", id=task["id"]) for task in reversed(listed["tasks"])])


@contextlib.asynccontextmanager
async def door_of(protocol, client, user="ann"):
    if protocol == "use_chat":
        async with ai_sdk_page(NEWEST, client.base_url) as tab:
            await tab.open("clerk", token=user)
            yield UseChatDoor(client, tab)
    elif protocol == "ag_ui":
        async with ag_ui_client() as program:
            yield AgUiDoor(client, program, user)
    else:
        yield {"json": JsonDoor, "a2a": A2aDoor}[protocol](client)


PROTOCOLS = ["json", "use_chat", "ag_ui", "a2a"]
