"""The behaviour of the scripted models and tools, which is the same in every framework.

A user's message is a plan for the model. Each conversation has a log file: hosts append what they do, and wait for
lines that the test appends, called gates.
"""

import asyncio
import json
import re
import sys
import uuid
from dataclasses import dataclass
from pathlib import Path

from pydantic import BaseModel

from zmqagents.conversations import current_turn

MCP_SERVER = {"command": sys.executable, "args": [str(Path(__file__).with_name("mcp_server.py"))]}


class Log:
    folder = Path()
    """Set by a host."""

    def __init__(self, path=None):
        self.path = path or self.folder / current_turn().conversation

    def add(self, line):
        with self.path.open("a") as file:
            file.write(f"{line}\n")

    def lines(self):
        return self.path.read_text().splitlines() if self.path.exists() else []

    async def wait_for(self, line):
        while line and line not in self.lines():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


def plan(say, *rounds, hold=None, fail=False, talks=False):
    """The model makes the calls of each round, and then reports all that it has heard and got.

    Its call with the number ``hold`` waits for the gate "go": the last call after its first word. With ``fail``, it
    raises there until the gate "repaired" is open. With ``talks``, each call begins with reasoning, and each round has
    a text.
    """
    return json.dumps({"say": say, "rounds": rounds, "hold": hold, "fail": fail} | ({"talks": True} if talks else {}))


def call(tool, **arguments):
    return [tool, arguments]


@dataclass
class Call:
    id: str
    name: str
    arguments: dict


@dataclass
class Thought:
    text: str


class Report(BaseModel):
    heard: list[str]


class ModelDownError(Exception):
    pass


async def respond(messages, results, *, is_structured=False):
    """Yields thoughts, words or calls, given the user's messages and the results of tools since the last one."""
    log, plans = Log(), [json.loads(message) for message in messages]
    rounds, heard = plans[-1]["rounds"], [one["say"] for one in plans]
    number = next(n for n in range(len(rounds) + 1) if sum(map(len, rounds[:n])) == len(results))
    gate = "go" if plans[-1]["hold"] == number else ""
    log.add(f"model {heard[-1]} {number}")
    if "talks" in plans[-1]:
        words = ["Round ", f"{number}."] if number < len(rounds) else []
        for item in (Thought("Hmm "), Thought(str(number)), *words):
            yield item
    if number < len(rounds):
        await log.wait_for(gate)
        for name, arguments in rounds[number]:
            yield Call(f"call_{uuid.uuid4().hex}", name, arguments)  # as with a provider, a repeated call has a new id
    elif is_structured:
        yield json.dumps({"heard": heard})
    else:
        got = sorted(found for result in results for found in re.findall(r"<[\w ]+>", str(result)))
        first, *rest = re.findall(r"\S+\s*", " ".join(["Heard", *heard, *got]))
        yield first
        await log.wait_for(gate)
        if plans[-1]["fail"] and "repaired" not in log.lines():
            raise ModelDownError("the model is down")
        for word in rest:
            yield word


async def work(key: str, after: str) -> str:
    """Works until the log has the line ``after``."""
    log = Log()
    log.add(f"start {key}")
    try:
        await log.wait_for(after)
    except asyncio.CancelledError:
        log.add(f"cancelled {key}")
        raise
    log.add(f"end {key}")
    return f"<{key}>"


def broken_tool(error_class):
    async def broken() -> str:
        """Fails in the way that the framework shows to the model."""
        Log().add("broken")
        raise error_class("out of order")

    return broken


async def refund(order: int) -> str:
    """Needs an approval."""
    Log().add(f"refund {order}")
    return f"<refunded {order}>"
