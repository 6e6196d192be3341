"""Keeps the error of a call truthful about whether its handler ran (``DeliveryError.executed``)."""

from __future__ import annotations

from autogen_core.exceptions import UndeliverableException

from zmqagents.errors import CallTimeoutError, DeliveryError, MessageTooLargeError, RuntimeNotStartedError

_MAY_DENY = (UndeliverableException, CallTimeoutError, MessageTooLargeError, RuntimeNotStartedError)


def mark_executed(error: BaseException) -> None:
    """A handler has raised ``error``. If it reports on a nested call, it would mislead the handler's own caller."""
    if isinstance(error, (DeliveryError, *_MAY_DENY)):
        vars(error)["executed"] = True


def denies_execution(error: BaseException) -> bool:
    """Whether the error may say, by its class, attribute or text, that the call was not sent or did not run."""
    executed = getattr(error, "executed", None)
    return executed is False or (executed is None and isinstance(error, _MAY_DENY))


def after_lost_attempt(lost: BaseException, error: BaseException, key: str) -> BaseException:
    """The error of a call whose retry ended with ``error``; an earlier attempt ended with ``lost``."""
    if isinstance(error, CallTimeoutError):
        text = f"the deadline of a call to {key} passed during a retry. An earlier attempt may have run"
        return CallTimeoutError(f"{text}: {lost}", peer=error.peer)
    if isinstance(error, RuntimeNotStartedError):
        return RuntimeNotStartedError("the runtime was stopped while the call was in flight")
    return lost
