"""Compares the bank's stored books with the transfers that it was given."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

TYPES = TELLER, ACCOUNT, LEDGER = "teller", "account", "ledger"


@dataclass(frozen=True)
class Transfer:
    """A teller's message, as in Bank.cs."""

    number: int
    payer: str
    payee: str
    amount: int
    seconds: float
    """The time between the debit and the credit."""


@dataclass(frozen=True)
class Booking:
    """An entry in an agent's state, as in Bank.cs."""

    transfer: int
    amount: int
    stamp: str


def wrong_bookings(books: Mapping[str, Sequence[Booking]], transfers: Sequence[Transfer]) -> Iterator[str]:
    """Describe what these transfers lack in the books of the agents, or have too much of."""
    wanted: Counter[tuple[str, int, int]] = Counter()
    for one in transfers:
        wanted[f"{TELLER}/{one.payer}", one.number, one.amount] += 1
        for agent_type in (ACCOUNT, LEDGER):
            wanted[f"{agent_type}/{one.payer}", one.number, -one.amount] += 1
            wanted[f"{agent_type}/{one.payee}", one.number, one.amount] += 1
    numbers = {one.number for one in transfers}
    bookings = [(agent, one) for agent, book in books.items() for one in book if one.transfer in numbers]
    found = Counter((agent, one.transfer, one.amount) for agent, one in bookings)
    for agent, number, amount in wanted - found:
        yield f"{agent} lacks the {amount} of transfer {number}"
    for agent, number, amount in found - wanted:
        yield f"{agent} has an extra {amount} of transfer {number}"
    committed = {booking for agent, booking in bookings if agent.startswith(ACCOUNT)}
    for agent, booking in bookings:
        if agent.startswith(LEDGER) and booking not in committed:
            yield f"{agent} has heard of a booking of transfer {booking.transfer} that was not committed"
