"""What the page has shown of an action's target, and the checks that refuse the action if that has gone.

A record's own version would be too strict, since each step of a job and each renewal of its retention changes it. The
checks use the times in the page's reports instead, which all come from the store's clock.
"""

from __future__ import annotations

from datetime import datetime
from typing import Annotated

from msgspec import UNSET, Meta, Struct, UnsetType

from zmqagents.errors import JobError, JobNotFoundError
from zmqagents.runtime.api.approvals import Approval
from zmqagents.runtime.api.jobs import time_of
from zmqagents.runtime.api.records import DurableMessage, Kind

Time = Annotated[datetime, Meta(tz=True)]

_ADVICE = "so nothing was done: look at it again"


class ShownMessage(Struct, forbid_unknown_fields=True):
    """The members of a ``MessageSummary`` that identify a version of its message."""

    submitted: Time
    changed: Time | None

    def check_unchanged(self, message: DurableMessage) -> None:
        """Raise JobError if the message has started, paused or ended since. For actions on one that stands still."""
        self._check_same_message(message)
        if self._has_changed(message):
            raise JobError(f"{message.label} has changed since it was shown (it is {message.status} now), {_ADVICE}")

    def check_same_run(self, message: DurableMessage) -> None:
        """Raise JobError if the message was replaced, or is a job that was retried or redone. It may have moved on."""
        self._check_same_message(message)
        # Processes differ a little in their estimates of the store's time, so an unchanged job is not compared.
        if message.kind is not Kind.JOB or not message.planned_ms or not self._has_changed(message):
            return
        if self.changed is None or self.changed < time_of(message.planned_ms):
            raise JobError(f"{message.label} has ended and was retried since it was shown, {_ADVICE}")

    def _check_same_message(self, message: DurableMessage) -> None:
        # An id may be used again, and another store may have it too.
        if time_of(message.created_us // 1_000) != self.submitted:
            raise JobNotFoundError(f"the stored {message.label} is not the one that the page has shown")

    def _has_changed(self, message: DurableMessage) -> bool:
        return self.changed != (time_of(message.changed_ms) if message.changed_ms else None)


class ShownRequest(Struct, forbid_unknown_fields=True):
    """The member of a ``RequestSummary`` that identifies a version of its request. Other contents get another id."""

    decided: Time | UnsetType | None = UNSET

    def check_unchanged(self, approval: Approval) -> None:
        """Raise JobError if the request was decided since. It reopens when the turn that acts on a decision fails."""
        verdict = approval.verdict
        if verdict is not None and self.decided not in (UNSET, time_of(verdict.decided_ms)):
            raise JobError(f"{verdict.user!r} has decided the request since it was shown, and it reopened, {_ADVICE}")
