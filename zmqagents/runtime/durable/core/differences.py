"""The ways in which a replay can differ from its journal. Each stops the job before it acts, and names the remedy."""

from __future__ import annotations

from enum import Enum

from zmqagents._text import abridged
from zmqagents.runtime.durable.core.message import Difference

MAX_SUBJECT_CHARS = 200  # so that a job's error also has the remedy
_NOTHING_TO_KEEP = "There is no outcome to keep"
_VARYING = "Read whatever can vary in a step"


class DifferenceKind(Enum):
    """The kinds of difference. A value is the template of the text, which gets the step or call that differs."""

    ARGUMENTS = (
        f"{{}} has other arguments than when it ran. {_VARYING}. If its stored outcome should stand, as after an"
        " edited prompt, use step.options(compare=False)"
    )
    RECORDED = (
        f"{{}} has other arguments than when it ran. {_VARYING}. If its stored calls should stand, as after an edited"
        " prompt, use recorded.options(compare=False)"
    )
    OBJECTS = "{} has another object than when it ran. Load a loop's items in a step, and put the item into the name"
    MESSAGE = f"{{}} has another message than when it was sent. {_VARYING}, such as the time or a random id"
    PATH = f"{{}}. {_VARYING}. Guard a changed handler with patched(), or add a step with step.options(added=True)"
    ADDED = "{}. Use step.options(added=True)"
    SHIFTED = "another step has got the outcome of {}, which would run again. Guard the new step or item with patched()"
    UNCERTAIN = "{} follows a step that has run again, and may be another item's. Put the item into its name"
    RESULT = "{}. Return plain data from a step, and convert it afterwards"
    RESPONSE = "the response to {} was too large to store, or is no message. Make the call in a step"
    UNREADABLE = "the replay can't go on: {}"
    CHANGE_REPEATED = (
        "the replay would change {} of the agent's state again. Make the change in a step, or after the last step"
        " and wait"
    )
    CHANGE_LOST = "{} of the agent's state, but that was not committed. Change it after the last step and wait"
    TIMEOUT = "{} is under a timeout of asyncio, which can't expire while the job is suspended. Use timeout_s"
    CALL = "{} than before it was cut off, and both could be applied. Build the message in an earlier step"
    EXPIRED = "{}, but the callee may have forgotten it by now, and would apply it twice. Submit a job instead"
    RESPONSES = (
        "{} made a call while it was cut off, as to release a lock, and would now get the earlier responses. Make one"
        " call per step"
    )
    COMPENSATION = (
        "{}, which a retry would undo. After compensating, raise another exception `from None`. To retry a batch,"
        " raise an ExceptionGroup"
    )
    UNDONE = "{} followed a failure, and may have undone what the retry would skip, as an unlock does. Make it a step"
    OTHER = "{}"

    def about(self, subject: str, site: str = "") -> Difference:
        """Build the difference for a step or call. ``site`` is its source line, or empty if that is unknown."""
        if self not in (DifferenceKind.OTHER, DifferenceKind.UNREADABLE):
            subject = abridged(subject, MAX_SUBJECT_CHARS)
        text = self.value.format(subject) + (f" ({site})" if site else "")
        return Difference(self.name.lower(), text if self.can_keep else f"{text}. {_NOTHING_TO_KEEP}")

    @property
    def can_keep(self) -> bool:
        """Whether the journal has an outcome that could stand. If not, only ``changed="run"`` continues the job."""
        return self.name not in ("ADDED", "SHIFTED", "RESPONSE", "UNREADABLE", "CALL", "EXPIRED")

    def is_kind_of(self, difference: Difference | None) -> bool:
        """Return whether a stored difference has this kind."""
        return difference is not None and difference.kind == self.name.lower()


def ways_on(text: str) -> str:
    """Return how to continue a job whose difference has this text."""
    keep = "" if text.endswith(_NOTHING_TO_KEEP) else 'resume(changed="keep") or '
    return f'Deploy code that matches, or use {keep}resume(changed="run")'
