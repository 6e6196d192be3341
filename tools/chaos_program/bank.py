"""The bank: accounts that call each other and are called back, and a ledger that hears of every booking.

Whatever an agent does is written to the journal first, with the number that the entry has in the agent's own state. So
the journal shows when an agent's state was lost, or was used by two activations.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import count
from typing import Any

from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, message_handler, type_subscription

from tools.chaos_program.journal import Journal

ACCOUNT, LEDGER = "account", "ledger"
TOPIC = "bookings"
SHEETS = 4
"""Agents that the ledger has, each for its share of the topic's sources."""
TAGS = frozenset("abcdef")
"""Each process writes these in another order."""


@dataclass
class Transfer:
    """Move money to another account, which may call this one back."""

    order: str
    to: str
    amount: int
    hold_s: float = 0.0
    """How long each handler on the way takes."""
    confirmed: bool = False
    """Whether the other account asks this one before it answers."""
    tags: frozenset[str] = TAGS


@dataclass
class Deposit:
    """Money that comes from another account."""

    order: str
    source: str
    amount: int
    hold_s: float
    confirmed: bool


@dataclass
class Confirm:
    """Is that order yours? Asked while its handler waits."""

    order: str


@dataclass
class Receipt:
    """How an order went. ``failed`` names the exception of a call on the way, if one ended in it."""

    order: str
    failed: str = ""


@dataclass
class Statement:
    """A large text that comes back as it is."""

    order: str
    text: str


@dataclass
class Booked:
    """An event. ``publisher`` numbers its events for each source of the topic."""

    publisher: str
    number: int
    tags: frozenset[str] = TAGS


class Press:
    """Publishes numbered events for one life of one process."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._numbers = [count(1) for _ in range(SHEETS)]

    def next(self, sheet: int) -> tuple[Booked, TopicId]:
        """The next event for that sheet of the ledger, which is to be published now."""
        event = Booked(self._journal.name, next(self._numbers[sheet]))
        self._journal.write("published", sheet=sheet, number=event.number)
        return event, TopicId(TOPIC, str(sheet))


class Account(RoutedAgent):
    """Its state is the number of its entries and the balance; ``life`` stays as long as the state does."""

    def __init__(self, journal: Journal, press: Press) -> None:
        super().__init__("An account")
        self._journal = journal
        self._press = press
        self._state = {"life": uuid.uuid4().hex, "entries": 0, "balance": 0}

    def _book(self, step: str, order: str, amount: int = 0) -> None:
        state = self._state
        state["entries"] += 1  # type: ignore[operator]
        state["balance"] += amount  # type: ignore[operator]
        self._journal.write("booked", account=self.id.key, step=step, order=order, amount=amount, **state)

    async def _ask(self, message: Deposit | Confirm, account: str) -> Receipt:
        try:
            receipt: Receipt = await self.send_message(message, AgentId(ACCOUNT, account))
        except Exception as error:  # noqa: BLE001 - the teller's journal names it
            return Receipt(message.order, failed=type(error).__name__)
        return receipt

    @message_handler
    async def on_transfer(self, message: Transfer, ctx: MessageContext) -> Receipt:
        """Book, have the other account book, and tell the ledger."""
        self._book("transfer", message.order, -message.amount)
        await asyncio.sleep(message.hold_s)
        deposit = Deposit(message.order, self.id.key, message.amount, message.hold_s, message.confirmed)
        receipt = await self._ask(deposit, message.to)
        event, topic = self._press.next(int(self.id.key) % SHEETS)
        await self.publish_message(event, topic)
        return receipt

    @message_handler
    async def on_deposit(self, message: Deposit, ctx: MessageContext) -> Receipt:
        """Book, after asking back if that was wished."""
        self._book("deposit", message.order, message.amount)
        await asyncio.sleep(message.hold_s)
        if message.confirmed:
            return await self._ask(Confirm(message.order), message.source)
        return Receipt(message.order)

    @message_handler
    async def on_confirm(self, message: Confirm, ctx: MessageContext) -> Receipt:
        """Answer a call that one of this account's own calls waits for."""
        self._book("confirm", message.order)
        return Receipt(message.order)

    @message_handler
    async def on_statement(self, message: Statement, ctx: MessageContext) -> Statement:
        """Give back what came."""
        self._book("statement", message.order)
        return message

    async def save_state(self) -> Mapping[str, Any]:
        """All there is."""
        return self._state

    async def load_state(self, state: Mapping[str, Any]) -> None:
        """Go on with it."""
        self._state = dict(state)


@type_subscription(topic_type=TOPIC)
class Ledger(RoutedAgent):
    """Writes down each event that it hears."""

    def __init__(self, journal: Journal) -> None:
        super().__init__("The ledger")
        self._journal = journal

    @message_handler
    async def on_booked(self, message: Booked, ctx: MessageContext) -> None:
        """One event."""
        self._journal.write("heard", sheet=int(self.id.key), publisher=message.publisher, number=message.number)
