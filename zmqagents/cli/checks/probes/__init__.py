"""The scripted turns by which ``doctor`` tests a framework. They run in the subprocess that ``frameworks.py`` starts.

Each module has the ``TURNS`` of one framework: by name, a function that builds an agent for a ``Shop``, and a
``Script``. In every turn a model plans a payment, a tool makes it, and the model replies. A module may import only what
its framework's extra installs, and only what the lowest supported version has.
"""

from __future__ import annotations

import asyncio
import json
import sys
import uuid
from collections import Counter
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import NamedTuple

from zmqagents import Retry, ZmqAgentRuntime
from zmqagents.conversations import Conversation, host

REPORT_FILE = "report.json"


class ProbeReport(NamedTuple):
    """The outcome of one framework's turns."""

    problems: list[str]
    turns: int = 0
    is_refused: bool = False
    """Whether the adapter can't be imported with this version."""


class Script(NamedTuple):
    """How often each event must occur in a turn, and the answer to its first question."""

    counts: Counter[str]
    approves: bool = True


APPROVAL = Script(Counter(plans=1, questions=1, payments=1, replies=1))
REFUSAL = Script(Counter(plans=1, questions=1, payments=0, replies=1), approves=False)
RETRY = Script(Counter(plans=1, payments=1, outages=1, replies=1))


class Shop:
    """Counts what an agent does in one turn."""

    def __init__(self, script: Script) -> None:
        self.counts: Counter[str] = Counter()
        self.needs_approval = script.counts["questions"] > 0
        self._outages = script.counts["outages"]

    def plan(self) -> str:
        """Make the first model call, and return the name of the tool to call."""
        self.counts["plans"] += 1
        return "pay"

    async def pay(self) -> str:
        """Pay for the order."""
        self.counts["payments"] += 1
        return "paid"

    def reply(self) -> str:
        """Make the last model call. Raises ConnectionError for each outage in the script."""
        if self.counts["outages"] < self._outages:
            self.counts["outages"] += 1
            raise ConnectionError("a scripted outage")
        self.counts["replies"] += 1
        return "done"


def main(package: str) -> None:
    """Test the adapter in this subpackage. The store and the report go into the working directory."""
    sys.addaudithook(_refuse_network)
    Path(REPORT_FILE).write_text(json.dumps(asyncio.run(_run_turns(package))), encoding="ascii")


def _refuse_network(event: str, _arguments: object) -> None:
    """Refuse network access, since a release may check for updates or send telemetry by default."""
    # Windows needs ``connect`` for its socket pairs.
    is_connecting = event == "socket.connect" and sys.platform != "win32"
    if is_connecting or event in ("socket.getaddrinfo", "socket.gethostbyname", "socket.sendto"):
        raise PermissionError("zmqagents doctor allows no network access")


async def _run_turns(package: str) -> ProbeReport:
    try:
        import_module(f"zmqagents.{package}")
    except Exception as error:  # noqa: BLE001 - an unknown version may raise anything
        # Its cause lacks the hint to install the extra, which wouldn't help.
        return ProbeReport([_summary(error.__cause__ or error)], is_refused=True)
    turns = import_module(f"{__name__}.{package}").TURNS
    failed_turns: dict[str, list[str]] = {}  # by problem, since one fault often breaks several turns
    async with ZmqAgentRuntime(cluster=uuid.uuid4().hex, discovery="none", state="sqlite:state.db") as runtime:
        for name, (build, script) in turns.items():
            if problem := await _run_turn(runtime, name.replace(" ", "_"), build, script):
                failed_turns.setdefault(problem, []).append(name)
    return ProbeReport([f"{problem} ({', '.join(names)})" for problem, names in failed_turns.items()], len(turns))


async def _run_turn(runtime: ZmqAgentRuntime, name: str, build: Callable[[Shop], object], script: Script) -> str:
    """Return what went wrong, or an empty string."""
    shop = Shop(script)
    chat = Conversation(runtime, name, "doctor")
    try:
        await host(runtime, lambda: build(shop), name=name, stream=False)
        submitted = await chat.submit("Pay.", retry=Retry(attempts=2, backoff_s=0.01, on=ConnectionError))
        if requests := (await submitted.result()).requests:
            shop.counts["questions"] += len(requests)
            submitted = await chat.answer({requests[0].id: script.approves})
            shop.counts["questions"] += len((await submitted.result()).requests)
    except Exception as error:  # noqa: BLE001 - as above
        return _summary(error)
    wrong = [event for event in script.counts | shop.counts if shop.counts[event] != script.counts[event]]
    return ", ".join(f"{event}: {shop.counts[event]} instead of {script.counts[event]}" for event in wrong)


def _summary(error: BaseException) -> str:
    return f"{type(error).__name__}: {error!s:.400}"
