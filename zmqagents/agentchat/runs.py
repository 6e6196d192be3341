"""Gives each run in a recorded function a token that aborts it, as a hosted agent's run has its turn's.

AgentChat lets a cancelled run's tools and team go on. Their steps would finish, so that a replay would beat the timeout
that has cancelled the run, and a job could not be suspended or handed over.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing
from typing import Any

from autogen_agentchat.teams import BaseGroupChat
from autogen_core import CancellationToken

from zmqagents.agentchat.compat import ChatToken
from zmqagents.conversations.context import current_context
from zmqagents.runtime.api.agents import Stepwise


class _RunToken(ChatToken):
    """Stands in for the caller's token, which may serve other runs after this one has timed out."""

    def __init__(self, given: CancellationToken | None) -> None:
        super().__init__()
        self._given = given or CancellationToken()
        self._given.add_callback(self.end_run)

    def cancel(self) -> None:
        """Cancel the caller's token, as a tool does to end its whole team."""
        self._given.cancel()

    def end_run(self) -> None:
        """Abort only this run."""
        super().cancel()


def abortable(run: Callable[..., Any], owner: object, arguments: tuple[Any, ...], options: dict[str, Any]) -> Any:
    """Call a method that streams a run, and takes a ``cancellation_token``."""
    turn = current_context()
    if turn is None or not turn.runs_function:
        return run(owner, *arguments, **options)
    call = inspect.signature(run).bind(owner, *arguments, **options)
    token = call.arguments["cancellation_token"] = _RunToken(call.arguments.get("cancellation_token"))
    return _events_of(run(*call.args, **call.kwargs), token, is_team=isinstance(owner, BaseGroupChat))


class _AbortingAtOnce(Stepwise[Any]):
    """Awaits a team's next event. A cancelled team waits for its members before it raises."""

    def __init__(self, events: Any, token: _RunToken) -> None:
        super().__init__(anext(events), lambda: None)
        self._token = token

    def throw(self, *exception: Any) -> Any:
        if isinstance(exception[0], asyncio.CancelledError):
            self._token.end_run()
        return super().throw(*exception)


async def _events_of(events: Any, token: _RunToken, *, is_team: bool) -> AsyncIterator[Any]:
    async with aclosing(events):
        try:
            while True:
                yield await (_AbortingAtOnce(events, token) if is_team else anext(events))
        except StopAsyncIteration:
            return
        except asyncio.CancelledError:
            token.end_run()
            await token.wait_stopped()  # so that the journal has the cancellation before the handler's next step
            await token.repair_teams()  # or their next run would end after one speaker
            raise
        except RuntimeError as error:
            # A team reports a member's exception as text. A retry must find the step that has raised it.
            if (cause := token.cause_of(error)) is not error:
                error.__cause__ = cause
            raise
