"""The stored requests that wait for a group of approvers, and their decisions."""

from zmqagents.runtime.durable.store.approvals import (
    ID_PATTERN,
    Approval,
    Content,
    OpenRequest,
    check_approval,
    check_group,
)
from zmqagents.runtime.durable.store.journal_records import Guard
from zmqagents.runtime.durable.store.turn_approvals import TurnApprovals

__all__ = [
    "ID_PATTERN",
    "Approval",
    "Content",
    "Guard",
    "OpenRequest",
    "TurnApprovals",
    "check_approval",
    "check_group",
]
