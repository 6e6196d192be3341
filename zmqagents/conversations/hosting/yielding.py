"""Holds what an ``options`` function yields, such as a session or an MCP client, open for one attempt at a turn.

The function runs in the attempt's task, so tools see its context variables, and anyio's task groups end where they have
begun. Such a group cancels that task when its connection fails. The host cancels only through a token, which tells the
two apart.

*Rejected:* resuming the function normally after a failure. A commit after the ``yield`` would then store the writes of
a tool that has failed halfway, and the retry would repeat them.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Mapping
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    contextmanager,
    suppress,
)
from contextvars import Context, copy_context
from typing import Any

from zmqagents._logging import Log
from zmqagents.conversations.context import TurnContext
from zmqagents.conversations.hosting.uncommitted import SessionGuard, sessions_in
from zmqagents.conversations.turn import TurnToken
from zmqagents.runtime.api.serialization import members_of

logger = Log()


_YIELDING = (AsyncGenerator, Generator, AbstractAsyncContextManager, AbstractContextManager)
_MISCOUNTS = [("generator didn't yield",), ("generator didn't stop",)]  # the arguments of contextlib's RuntimeErrors


async def run_with[T](returned: Any, turn: TurnContext, work: Callable[[], Awaitable[T]], token: TurnToken) -> T:
    """Set ``turn.options`` from what ``options`` has returned, and do the work, which the host cancels by ``token``."""
    if inspect.isawaitable(returned):
        returned = await returned
    if isinstance(returned, Mapping) or not isinstance(returned, _YIELDING):
        turn.options = _checked(returned, turn)
        return await work()
    errors: list[BaseException] = []  # that of the work, then that which has left the function
    try:
        async with AsyncExitStack() as stack:
            around_cleanup = stack.enter_context(ExitStack())
            variables = copy_context()
            options = await _enter(stack, returned)
            try:
                turn.options = _checked(options, turn)
                if sessions := _sessions_from(options, variables):
                    guard = SessionGuard(sessions, turn.recording)
                    around_cleanup.enter_context(guard.listening())
                    stack.enter_context(guard.guarding())
                return await work()
            except BaseException as error:
                errors.append(error)
                if token.is_cancelled() and not token.is_aborted:
                    # AgentChat's failed run cancels its own task, which would interrupt the clean-up.
                    with suppress(asyncio.CancelledError):
                        await asyncio.sleep(0)
                raise
    except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - raised or logged below
        errors.append(_unwrapped(error))
    raise _failure_of(errors[0], errors[-1], turn, token)


async def _enter(stack: AsyncExitStack, returned: Any) -> Any:
    if isinstance(returned, AsyncGenerator):
        return await stack.enter_async_context(asynccontextmanager(lambda: returned)())
    if isinstance(returned, AbstractAsyncContextManager):
        return await stack.enter_async_context(returned)
    return stack.enter_context(contextmanager(lambda: returned)() if isinstance(returned, Generator) else returned)


def _sessions_from(options: object, earlier: Context) -> list[Any]:
    """Return the SQLAlchemy sessions in the options, and in the context variables that their function has set."""
    values = [value for variable, value in copy_context().items() if earlier.get(variable) is not value]
    return [session for value in (options, *values) for session in sessions_in(value)]


def _checked(options: object, turn: TurnContext) -> Mapping[str, Any]:
    if not isinstance(options, Mapping):
        raise TypeError(
            f"the options= function of {turn.identity.agent!r} has to return a dictionary, or yield one, not"
            f" {options!r:.80}"
        )
    return options


def _failure_of(first: BaseException, last: BaseException, turn: TurnContext, token: TurnToken) -> BaseException:
    """Return the attempt's error, which is the first one: a clean-up can neither swallow nor replace it."""
    subject = f"the options= function of {turn.identity.agent!r}"
    if isinstance(first, asyncio.CancelledError) and not token.is_aborted:
        failure = ConnectionError(f"a connection in {subject}, such as an MCP client, has cancelled the turn")
        failure.__cause__ = last
        return failure
    if isinstance(last, Exception) and last is not _unwrapped(first):
        logger.warning("options-cleanup-failed", "the clean-up in %s has failed", subject, exc_info=last)
    if type(first) is RuntimeError and first.args in _MISCOUNTS:
        return TypeError(f"{subject} has to yield exactly once: {first}")
    return first


def _unwrapped(error: BaseException) -> BaseException:
    """Return an error without the exception groups that anyio's task groups have put around it."""
    return _unwrapped(members[0]) if len(members := members_of(error)) == 1 else error
