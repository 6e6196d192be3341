"""Agents for fault injection. They report which messages they handled, where, and in which order."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Mapping
from typing import Any, ClassVar

from autogen_core import AgentId, MessageContext, RoutedAgent, message_handler

from tests.integration.programs.reporting import report
from tests.support.fault_messages import Add, Added
from tests.support.messages import Number, Text
from tests.support.timeouts import DEADLINE_S
from zmqagents import idempotent


class Tally(RoutedAgent):
    """Counts its calls; the count survives migration."""

    executed: ClassVar[list[tuple[str, int]]] = []
    """Key and number of every call, of all tallies of this process."""

    def __init__(self) -> None:
        super().__init__("a tally")
        self.total = 0

    @message_handler
    async def on_add(self, message: Add, ctx: MessageContext) -> Added:
        self.total += 1
        self.executed.append((self.id.key, message.number))
        return Added(os.getpid(), self.total)

    async def save_state(self) -> Mapping[str, Any]:
        return {"total": self.total}

    async def load_state(self, state: Mapping[str, Any]) -> None:
        self.total = state["total"]


class Dawdler(RoutedAgent):
    """Lists its calls among those of the tallies, and responds three seconds later."""

    def __init__(self) -> None:
        super().__init__("a dawdler")

    @message_handler
    async def on_add(self, message: Add, ctx: MessageContext) -> Number:
        Tally.executed.append((self.id.key, message.number))
        await asyncio.sleep(3.0)
        return Number(os.getpid())


class Asker(Tally):
    """A tally that has the helper call it back after the given milliseconds; responds with its count."""

    @message_handler
    async def on_number(self, message: Number, ctx: MessageContext) -> Number:
        await self.send_message(message, AgentId("helper", self.id.key))
        return Number(self.total)


class Helper(RoutedAgent):
    """Waits for the given milliseconds, and then adds one to the calling agent."""

    def __init__(self) -> None:
        super().__init__("a helper")

    @message_handler
    async def on_number(self, message: Number, ctx: MessageContext) -> Number:
        assert ctx.sender is not None
        report("helping")
        await asyncio.sleep(message.value / 1_000)
        added: Added = await self.send_message(Add(0), ctx.sender)
        return Number(added.total)


class Spinner(RoutedAgent):
    """Blocks its event loop, in pure Python, for the given milliseconds."""

    def __init__(self) -> None:
        super().__init__("a spinner")

    @message_handler
    async def on_number(self, message: Number, ctx: MessageContext) -> Number:
        report("spinning")
        until = time.monotonic() + message.value / 1_000
        turns = 0
        while time.monotonic() < until:
            turns += 1
        return Number(os.getpid())


class Sleeper(RoutedAgent):
    """Sleeps for the given milliseconds; reports how its handler starts and ends, and its token."""

    def __init__(self) -> None:
        super().__init__("a sleeper")

    @message_handler
    async def on_number(self, message: Number, ctx: MessageContext) -> Number:
        ctx.cancellation_token.add_callback(lambda: report("told to stop"))
        report("handling")
        try:
            await asyncio.sleep(message.value / 1_000)
        except asyncio.CancelledError:
            report("cancelled")
            raise
        return Number(os.getpid())


class Choosy(RoutedAgent):
    """Never responds in the process with the given id; the call may be retried elsewhere."""

    def __init__(self) -> None:
        super().__init__("a choosy one")

    @idempotent
    @message_handler
    async def on_number(self, message: Number, ctx: MessageContext) -> Number:
        report("handling", key=self.id.key)
        if message.value == os.getpid():
            await asyncio.Event().wait()
        return Number(os.getpid())


class Stopper(RoutedAgent):
    """Stops its own runtime, and answers after that."""

    def __init__(self) -> None:
        super().__init__("a stopper")

    @message_handler
    async def on_number(self, message: Number, ctx: MessageContext) -> Number:
        await asyncio.wait_for(self.runtime.stop(), DEADLINE_S)  # type: ignore[attr-defined]  # of ours
        await asyncio.sleep(message.value / 1_000)
        return Number(os.getpid())


class Holder(RoutedAgent):
    """Responds to texts with their length once it is released."""

    free: ClassVar[asyncio.Event]
    holding: ClassVar[int] = 0
    """The calls that all holders of this process have begun to handle."""

    def __init__(self) -> None:
        super().__init__("a holder")

    @message_handler
    async def on_text(self, message: Text, ctx: MessageContext) -> Number:
        Holder.holding += 1
        await Holder.free.wait()
        return Number(len(message.content))


class Partner(RoutedAgent):
    """``left`` and ``right`` ask each other: on a Number, as many times as it says; on a text, three times."""

    def __init__(self) -> None:
        super().__init__("a partner")

    @message_handler
    async def on_number(self, message: Number, ctx: MessageContext) -> Number:
        return await self._ask(message.value)

    @message_handler
    async def on_text(self, message: Text, ctx: MessageContext) -> Number:
        return await self._ask(3)

    async def _ask(self, times: int) -> Number:
        if not times:
            return Number(0)
        other = {"left": "right", "right": "left"}[self.id.type]
        answer = await self.send_message(Number(times - 1), AgentId(other, self.id.key))
        assert isinstance(answer, Number)
        return answer


class Listener(RoutedAgent):
    """Records its events; ``heard`` lists those of all listeners in its process, as agent and text."""

    heard: ClassVar[list[tuple[str, str]]] = []

    def __init__(self) -> None:
        super().__init__("a listener")

    @message_handler
    async def on_text(self, message: Text, ctx: MessageContext) -> None:
        self.keep(message.content)

    def keep(self, text: str) -> None:
        self.heard.append((str(self.id), text))


class Reporter(Listener):
    """Also reports each event at once, so that the test knows of it even if the process is killed."""

    def keep(self, text: str) -> None:
        report("event", agent=str(self.id), text=text)


class Counter(Listener):
    """Records only the first 8 characters of an event, so that events may be large and many."""

    def keep(self, text: str) -> None:
        super().keep(text[:8])


KINDS: dict[str, type[RoutedAgent]] = {
    cls.__name__.lower(): cls
    for cls in (
        *(Tally, Dawdler, Asker, Helper, Spinner, Sleeper, Choosy, Stopper, Holder, Partner),
        *(Listener, Reporter, Counter),
    )
}
