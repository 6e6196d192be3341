"""Checks what an application passes in. Each error names the argument and says what to write."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from autogen_core import AgentId, AgentType, CancellationToken
from opentelemetry.trace import TracerProvider

from zmqagents._platform import environment
from zmqagents._text import check_text

MAX_DURATION_S = 1_000 * 365 * 86_400  # well within the years that a datetime can hold


def wrong(name: str, value: object, write: str) -> TypeError:
    """Return the error for an argument of the wrong type."""
    return TypeError(f"{name}={value!r:.80}: write {write}")


def check(name: str, value: object, kind: Any, write: str) -> None:
    """Raise TypeError unless ``value`` is of this kind."""
    if not isinstance(value, kind):
        raise wrong(name, value, write)


def check_hooks(handlers: object, tracer_provider: object, exceptions: object, on_dead_letter: object) -> None:
    """Raise TypeError for arguments that a runtime can't be made with."""
    if handlers is not None and (
        not isinstance(handlers, Sequence) or any(isinstance(handler, (str, type)) for handler in handlers)
    ):
        raise wrong("intervention_handlers", handlers, "a list of them, such as [MyHandler()]")
    if tracer_provider is not None:
        check("tracer_provider", tracer_provider, TracerProvider, "a TracerProvider of OpenTelemetry")
    check("exceptions", exceptions, Iterable, "a list of exception classes")
    if on_dead_letter is not None:
        check("on_dead_letter", on_dead_letter, Callable, "a function that takes a DeadLetter")


def check_factory(agent_factory: object, expected_class: object) -> None:
    """Raise TypeError for arguments that no agent can be made with."""
    check("agent_factory", agent_factory, Callable, "a function that returns a new agent, such as lambda: Worker()")
    if expected_class is not None:
        check_class("expected_class", expected_class)


def check_class(name: str, value: object) -> None:
    """Raise TypeError unless ``value`` is a class."""
    check(name, value, type, "the class of the agent, or leave it out")


def check_agent(agent: object) -> None:
    """Raise TypeError for anything but an agent, such as its class."""
    if not hasattr(type(agent), "on_message"):  # other attributes may raise before it is bound to a runtime
        raise wrong("agent_instance", agent, "an agent, such as Worker()")


def check_condition(condition: object, check_period_s: object) -> None:
    """Raise TypeError for arguments that ``stop_when`` can't use."""
    if not callable(condition) or inspect.iscoroutinefunction(condition):
        raise wrong("condition", condition, "a plain function that returns whether to stop")
    check("check_period", check_period_s, (int, float), "a number of seconds, such as 1 or 0.1")


def check_subscription(subscription: object) -> None:
    """Raise TypeError for anything but a subscription, such as its class."""
    if not hasattr(type(subscription), "is_match"):
        raise wrong("subscription", subscription, "one, such as TypeSubscription(topic, agent_type)")


def check_serializers(serializer: object) -> None:
    """Raise TypeError for a string or a class in place of a serializer."""
    if isinstance(serializer, (str, type)):
        raise wrong("serializer", serializer, "an instance of a MessageSerializer")


def check_signals(signals: object) -> None:
    """Raise TypeError for anything but a sequence of signals."""
    if not isinstance(signals, Sequence) or not all(isinstance(number, int) for number in signals):
        raise wrong("signals", signals, "a list of them, such as [signal.SIGTERM]")


def check_message(sender: object, token: object, message_id: object) -> None:
    """Raise TypeError for an invalid sender, token or message id, and SerializationError if the id can't be sent."""
    if not (sender is None or isinstance(sender, AgentId)):
        raise wrong("sender", sender, "AgentId(type, key), or leave it out")
    if not (token is None or isinstance(token, CancellationToken)):
        raise wrong("cancellation_token", token, "CancellationToken(), or leave it out")
    if message_id is not None:
        if not isinstance(message_id, str):
            raise wrong("message_id", message_id, "a string, or leave it out")
        check_text("the message id", message_id)


def as_agent_type(given: str | AgentType) -> AgentType:
    """Convert to an AgentType. Raises TypeError for the wrong type, and ValueError for an invalid name."""
    if isinstance(given, AgentType):
        return given
    check("type", given, str, "the name of an agent type, such as 'worker'")
    return AgentType(given)


def as_agent_id(given: AgentId | AgentType | str, key: str) -> AgentId:
    """Return the id from an id, or from a type and a key. Raises what ``as_agent_type`` does."""
    if isinstance(given, AgentId):
        return given
    check("key", key, str, "a string, such as 'default'")
    return AgentId(as_agent_type(given), key)


def as_state(given: Mapping[str, Any], source: str) -> dict[str, Any]:
    """Return a copy of a state. Raises TypeError unless it is a mapping; ``source`` names what returns one."""
    check("state", given, Mapping, f"what {source} has returned")
    return dict(given)


def as_milliseconds(name: str, duration_s: float) -> int:
    """Convert a duration for storage. Raises TypeError unless it is a number, ValueError if it is negative or huge."""
    if not hasattr(duration_s, "__float__"):
        raise wrong(name, duration_s, "a number of seconds, such as 60 or 0.5")
    if not 0 <= duration_s <= MAX_DURATION_S:
        raise ValueError(f"{name}={duration_s!r:.80}: write a number of seconds, from 0 to a thousand years")
    return max(round(duration_s * 1_000), 1) if duration_s else 0


def as_delay_ms(in_s: float) -> int:
    """Convert ``in_s`` like ``as_milliseconds``, but allow a negative value: a time in the past is due at once."""
    if hasattr(in_s, "__float__") and -MAX_DURATION_S <= in_s < 0:
        return -min(as_milliseconds("in_s", -in_s), environment.current.wall_us() // 1_000_000 * 1_000)
    return as_milliseconds("in_s", in_s)
