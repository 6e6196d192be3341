"""What the employee sends to the expense assistant."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass
class Expense:
    """A claim for reimbursement."""

    purpose: str
    euros: int
