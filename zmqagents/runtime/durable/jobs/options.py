"""The options of ``submit``: validation, and their stored form."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, NamedTuple

from zmqagents.runtime import validation
from zmqagents.runtime.durable.message import RetryPolicy
from zmqagents.runtime.serialization.remote_errors import qualified_names

MAX_ATTEMPTS = 1_000_000


@dataclass(frozen=True, slots=True)
class Retry:
    """When a job is retried after its handler has raised. Raises TypeError or ValueError for an invalid argument."""

    attempts: int = 3
    """How often the handler may raise before the job fails."""
    on: type[BaseException] | tuple[type[BaseException], ...] = Exception
    """The exceptions to retry, including their subclasses."""
    backoff_s: float = 1.0
    """The initial backoff. It doubles with each retry, with up to 25% jitter."""
    max_backoff_s: float = 300.0
    """The backoff stops doubling at this value."""

    def __post_init__(self) -> None:
        policy_of(self)


def policy_of(retry: Retry | None) -> RetryPolicy:
    """The stored form of the argument ``retry``."""
    if retry is None:
        return RetryPolicy()
    validation.check("retry", retry, Retry, "Retry(attempts=3), or leave it out")
    validation.check("attempts", retry.attempts, int, "a whole number, such as 3")
    if not 1 <= retry.attempts <= MAX_ATTEMPTS:
        raise ValueError(f"attempts={retry.attempts}: write a number from 1 to {MAX_ATTEMPTS:,}")
    classes: tuple[Any, ...] = retry.on if isinstance(retry.on, (tuple, list)) else (retry.on,)
    if not all(isinstance(cls, type) and issubclass(cls, BaseException) for cls in classes):
        raise validation.wrong("on", retry.on, "an exception class, or a tuple of them")
    backoff_ms = validation.as_milliseconds("backoff_s", retry.backoff_s)
    max_backoff_ms = max(validation.as_milliseconds("max_backoff_s", retry.max_backoff_s), backoff_ms)
    names = tuple(name for cls in classes for name in qualified_names(cls))
    return RetryPolicy(retry.attempts, names, backoff_ms, max_backoff_ms)


class JobOptions(NamedTuple):
    """The validated options of one job. Every ``submit`` method ends in ``of``."""

    in_ms: int
    retry: RetryPolicy
    retention_ms: int
    attempt_timeout_ms: int = 0

    @classmethod
    def of(
        cls, *, in_s: float, retry: Retry | None, retention_s: float, attempt_timeout_s: float | None = None
    ) -> JobOptions:
        """Raises TypeError or ValueError for an invalid argument."""
        if isinstance(attempt_timeout_s, (int, float)) and attempt_timeout_s <= 0:
            raise ValueError(f"attempt_timeout_s={attempt_timeout_s}: write more than 0 seconds, or leave it out")
        return cls(
            in_ms=max(validation.as_delay_ms(in_s), 0),
            retry=policy_of(retry),
            retention_ms=max(validation.as_milliseconds("retention_s", retention_s), 1),
            attempt_timeout_ms=0
            if attempt_timeout_s is None
            else validation.as_milliseconds("attempt_timeout_s", attempt_timeout_s),
        )
