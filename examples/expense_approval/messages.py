"""What the employee and the manager send to the expense assistant."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass
class Expense:
    """A claim for reimbursement."""

    purpose: str
    euros: int


@dataclass
class Decision:
    """The manager's signal."""

    approved: bool
    by: str
