"""Imports the application, and describes its errors."""

from __future__ import annotations

import inspect
import sys
import traceback
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from importlib import import_module
from typing import Any

from zmqagents._secrets import quoted
from zmqagents._text import printable
from zmqagents.errors import ConfigError, ZmqAgentsError

_LAUNCHERS = ("__main__", "zmqagents.runner.", "zmqagents.cli.", "importlib.", "asyncio.", "contextlib.")


def parse_reference(reference: str) -> tuple[str, str]:
    """Split ``module:function`` into its two names. Raises ConfigError."""
    module, _, name = reference.partition(":")
    if module.endswith(".py") or not name.isidentifier() or not all(module.split(".")) or {"/", "\\"} & set(module):
        raise ConfigError(
            f"{quoted(reference)}: write MODULE:FUNCTION, such as shop.app:setup for setup() in shop/app.py"
        )
    return module, name


def load(reference: str) -> Callable[..., Any]:
    """Import and return ``module:function``.

    Raises ConfigError if there is none, or whatever importing its module raises.
    """
    module_name, name = parse_reference(reference)
    try:
        module = import_module(module_name)
    except ModuleNotFoundError as error:
        if not f"{module_name}.".startswith(f"{error.name}."):
            raise
        raise ConfigError(f"no module {module_name!r} in {sys.path[0]} or on Python's path; see --app-dir") from None
    function: Callable[..., Any] | None = getattr(module, name, None)
    if not callable(function):
        raise ConfigError(f"module {module_name!r} has no function {name!r}")
    return function


async def enter_setup(stack: AsyncExitStack, setup: Callable[..., Any], runtime: object, reference: str) -> None:
    """Run the application's setup, and leave any clean-up to ``stack``. Raises ConfigError if it is synchronous."""
    result = (asynccontextmanager(setup) if inspect.isasyncgenfunction(setup) else setup)(runtime)
    if inspect.isawaitable(result):
        await result
    elif isinstance(result, AbstractAsyncContextManager):
        await stack.enter_async_context(result)
    else:
        raise ConfigError(f"{reference} must be a coroutine function: async def setup(runtime)")


def describe_error(error: BaseException) -> str:
    """Format a traceback from the application's first frame on, or only the message if zmqagents alone raised it."""
    trace = error.__traceback__
    while trace is not None and f"{trace.tb_frame.f_globals.get('__name__')}.".startswith(_LAUNCHERS):
        trace = trace.tb_next
    modules = (str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_tb(trace))
    if isinstance(error, ZmqAgentsError) and all(module.startswith("zmqagents.") for module in modules):
        return printable(str(error), lines=True)
    return printable("".join(traceback.format_exception(type(error), error, trace)).rstrip(), lines=True)
