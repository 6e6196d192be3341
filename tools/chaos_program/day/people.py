"""The users and the approver. They use only HTTP, as a chat page does, and write what they see into a journal."""

from __future__ import annotations

import asyncio
import json
import logging
import math
import random
import time
from base64 import b64decode, b64encode
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import httpx

from tools.chaos_program.day.terms import GRAPH, PYDANTIC, RECEIPT, photo_id
from tools.chaos_program.journal import Entry, Journal

logger = logging.getLogger("chaos")

POLL_S = 0.3
PHOTO_BYTES, PHOTO_SHARE = 500_000, 0.6
NOT_FOUND, CONFLICT = 404, 409
PAGE_TURNS = 2
WISHES = "chat", "mail", "mail", "refund approve", "refund decline", "refund ignore"
"""The second word is what the approver does."""
BUTTONS = "", "", "", "", "reload", "reload", "stop", "keep"
"""What a user presses during a turn; the last is Stop with ``keep=true``."""
REACTIONS = "retry", "retry", "retry", "retry", "keep", "discard"
"""To a failed turn."""


class VisitError(Exception):
    """A person has seen something that no fault explains."""


@dataclass
class Seen:
    """What a user has sent in one message, and has seen of its turn."""

    message: str
    text: str
    photos: list[str]
    receipts: list[str] = field(default_factory=list)
    failures: int = 0
    outcome: str = ""
    """Finally one of succeeded, kept, dismissed and discarded."""
    reply: str = ""


class Browser:
    """One person's requests. All are idempotent, so each is repeated while the server or a host is away."""

    def __init__(self, http: httpx.AsyncClient, token: str) -> None:
        self._http = http
        self._headers = {"Authorization": f"Bearer {token}"}

    async def request(self, method: str, path: str, body: Any = None, *, accepted: int = 0) -> httpx.Response:
        """Return the response. Raises VisitError for an error other than the status ``accepted``."""
        while True:
            with suppress(httpx.TransportError):
                response = await self._http.request(method, path, json=body, headers=self._headers)
                if response.is_success or response.status_code == accepted:
                    return response
                _check_transient(response)
            await asyncio.sleep(POLL_S)

    async def events(self, path: str) -> AsyncGenerator[tuple[str, Any]]:
        """Yield the names and data of server-sent events, and reconnect as ``EventSource`` does."""
        fields = {"id": ""}
        while True:
            with suppress(httpx.TransportError):
                headers = {**self._headers, "Last-Event-ID": fields["id"]}
                async with self._http.stream("GET", path, headers=headers) as response:
                    if not response.is_success:
                        await response.aread()
                        _check_transient(response)
                    async for line in response.aiter_lines():
                        name, _, fields[name] = line.partition(": ")
                        if name == "data":
                            yield fields["event"], json.loads(fields["data"])
            await asyncio.sleep(POLL_S)


def _check_transient(response: httpx.Response) -> None:
    problem = f"{response.request.method} {response.url.path} has got {response.status_code}: {response.text}"
    logger.info("%s", problem)
    if response.status_code not in (httpx.codes.BAD_GATEWAY, httpx.codes.SERVICE_UNAVAILABLE):
        raise VisitError(problem)


class Visitor:
    """A user who sends a few messages to one of the agents. Its coroutines raise VisitError."""

    def __init__(self, browser: Browser, journal: Journal, name: str, seed: int) -> None:
        self._browser = browser
        self._journal = journal
        self._name = name
        self._random = random.Random(f"{seed} {name}")
        self._chat = f"/conversations/{self._random.choice([PYDANTIC, GRAPH])}/{name}"

    async def visit(self) -> None:
        """Chat, and reload the page after each message."""
        for number in range(self._random.randint(2, 3)):
            # Each message has its own random numbers, since the model's failures decide how many it draws.
            await self._say(f"{self._name}.m{number}", random.Random(self._random.random()))
            while (page := await self._load("last=0"))["requests"] or page["active_turn"]:  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)  # until the approver or the deadline has closed the request
            await self.reload()

    async def reload(self) -> None:
        """Read the whole history, a page at a time."""
        page = await self._load(f"last={PAGE_TURNS}")
        entries = page["history"]
        while page["earlier"]:
            page = await self._load(f"last={PAGE_TURNS}&before={entries[0]['turn_id']}")
            entries = page["history"] + entries
        turns = [_turn_of(*pair) for pair in zip(entries[::2], entries[1::2], strict=True) if not pair[1]["cancelled"]]
        self._journal.write("reloaded", user=self._name, turns=turns)

    async def delete(self) -> None:
        """Delete the conversation."""
        await self._browser.request("DELETE", self._chat)

    async def _load(self, query: str) -> Any:
        return (await self._browser.request("GET", f"{self._chat}?{query}")).json()

    async def _say(self, message: str, draw: random.Random) -> None:
        turn, text = f"{self._chat}/turns/{message}", f"{message} {draw.choice(WISHES)}"
        photos = [draw.randbytes(PHOTO_BYTES)] if draw.random() < PHOTO_SHARE else []
        files = [{"media_type": "image/jpeg", "content": b64encode(photo).decode()} for photo in photos]
        await self._browser.request("PUT", turn, {"text": text, "files": files})
        seen = Seen(message, text, [*map(photo_id, photos)])
        if button := draw.choice(BUTTONS):
            await self._watch(turn, seen, patience=draw.randint(1, 3))
            await self._press(button, turn, seen)
        while not seen.outcome:
            done = await self._watch(turn, seen)
            if done["state"] == "failed":
                await self._handle_failure(draw.choice(REACTIONS), turn, seen)
            else:  # a slow user may find that the deadline has dismissed its request
                seen.outcome = "succeeded" if done["state"] == "succeeded" else "dismissed"
                seen.reply = done.get("response", {}).get("text", "")
        self._journal.write("saw", user=self._name, **asdict(seen))

    async def _watch(self, turn: str, seen: Seen, patience: float = math.inf) -> Any:
        """Follow a turn from its start, and return its document; None if she stops after ``patience`` events."""
        async with aclosing(self._browser.events(f"{turn}/events")) as events:
            async for name, data in events:
                if name == "done":
                    return data
                if name == "tool_result":
                    seen.receipts.append(data["result"])
                patience -= name != "status"
                if not patience:
                    break
        return None

    async def _press(self, button: str, turn: str, seen: Seen) -> None:
        self._journal.write("pressed", button=button, message=seen.message)
        if button == "reload":
            page = await self._load("last=1")
            shown = [one["id"] for one in (page["active_turn"], page.get("failed_turn")) if one]
            shown += (entry["turn_id"] for entry in page["history"] if entry["role"] == "user")
            is_answered = any(entry["answers"] for entry in page["history"])
            if seen.message not in shown and not is_answered:
                raise VisitError(f"after a reload, the page lacks {seen.message}: it has {shown}")
            return
        keep = button == "keep"
        response = await self._browser.request("DELETE", f"{turn}?keep={json.dumps(keep)}", accepted=CONFLICT)
        if response.is_success:
            seen.outcome = "kept" if keep else "discarded"
            await self._browser.request("POST", f"{turn}/retry", {}, accepted=CONFLICT)  # it must not revive the turn

    async def _handle_failure(self, reaction: str, turn: str, seen: Seen) -> None:
        seen.failures += 1
        failed = (await self._load("last=0")).get("failed_turn")
        if failed is None or failed["id"] != seen.message or (seen.receipts and not failed["has_finished_tools"]):
            raise VisitError(f"{seen.message} has failed after {seen.receipts}, but a reload shows {failed!s:.200}")
        if reaction == "retry":
            self._journal.write("pressed", button=reaction, message=seen.message)
            clicks = [self._browser.request("POST", f"{turn}/retry", {}) for _ in range(2)]
            await asyncio.gather(*clicks)
        elif reaction == "keep":
            await self._press(reaction, turn, seen)
        else:
            seen.outcome = "discarded"


def _turn_of(sent: Entry, reply: Entry) -> Entry:
    """Return what the audit needs of a turn's two entries in the history."""
    results = [str(one["result"]) for one in reply["messages"] if one["has_result"]]
    return {
        "id": sent["turn_id"],
        "text": sent["text"],
        "photos": [photo_id(b64decode(file["content"])) for file in sent["files"]],
        "answers": [*(sent["answers"] or {}).values()],
        "deciders": [decision["user"] or decision["reason"] for decision in sent["decisions"].values()],
        "reply": reply["text"],
        "receipts": [result for result in results if result.startswith(RECEIPT)],
        "asks": bool(reply["requests"]),
        "stopped": reply["stopped"],
    }


async def approve(browser: Browser, journal: Journal, inbox: Path) -> None:
    """Open the request of each mail, and do what the user's message says. Raises VisitError, and never returns."""
    while True:
        for mail in sorted(inbox.iterdir()):  # noqa: ASYNC240 - a few local files
            approval, message, expires_s = mail.name.split()
            mail.unlink()  # first, since a failed turn mails the same request again
            path = f"/approvals/{approval}"
            response = await browser.request("GET", path, accepted=NOT_FOUND)
            if response.is_success and (verdict := response.json()["message"].split()[-1]) != "ignore":
                response = await browser.request("POST", path, {"answer": verdict == "approve"}, accepted=NOT_FOUND)
            is_late = time.time() >= float(expires_s)
            journal.write("opened", message=message, status=response.status_code, is_late=is_late)
        await asyncio.sleep(POLL_S)
