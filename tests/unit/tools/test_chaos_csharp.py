"""The audit of the C# bank finds each kind of wrong booking."""

import pytest

from tools.chaos_program.csharp.audit import Booking, Transfer, wrong_bookings

DEBIT, CREDIT = Booking(1, -10, "d"), Booking(1, 10, "c")
BOOKS = {
    "teller/ann": [Booking(1, 10, "")],
    "account/ann": [DEBIT],
    "ledger/ann": [DEBIT],
    "account/bob": [CREDIT],
    "ledger/bob": [CREDIT],
}


@pytest.mark.parametrize(
    ("changes", "problems"),
    [
        ({"account/eve": [Booking(2, -5, "of a later transfer")]}, []),
        ({"ledger/bob": []}, ["ledger/bob lacks the 10 of transfer 1"]),
        ({"account/ann": [DEBIT, DEBIT]}, ["account/ann has an extra -10 of transfer 1"]),
        (
            {"ledger/bob": [Booking(1, 10, "discarded")]},
            ["ledger/bob has heard of a booking of transfer 1 that was not committed"],
        ),
    ],
)
def test_audit_names_what_differs_from_the_transfers(changes, problems):
    assert list(wrong_bookings(BOOKS | changes, [Transfer(1, "ann", "bob", 10, 0.0)])) == problems
