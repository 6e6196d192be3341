"""The host decides whether a model streams. Some providers accept nothing else, and some report no usage then."""

from __future__ import annotations

import re

from zmqagents.conversations.context import TurnContext, current_context

_NO_FORCED_STREAM = "if the provider can't be asked for it, pass stream=False to host()"


def may_require_stream(error: BaseException) -> bool:
    """Return whether a provider may have refused a request because it was not streamed. No status code says so.

    A wrong True costs one more request, or gives a needless hint.
    """
    return isinstance(error, NotImplementedError) or re.search(r"\bstream", str(error), re.IGNORECASE) is not None


def hint_at_stream(error: BaseException, way_out: str) -> None:
    """Add a hint about streaming to the error of a model call that the adapter can't repeat as a stream."""
    turn = current_context()
    if turn is not None and not turn.is_streaming and may_require_stream(error):
        hint = f"this turn doesn't make its model stream; if the provider accepts nothing else, {way_out}"
        vars(error)["__notes__"] = [*getattr(error, "__notes__", ()), hint]
        turn.warn_once("stream only", hint, name="model-may-require-stream")


def warn_of_missing_usage(turn: TurnContext, way_out: str = _NO_FORCED_STREAM) -> None:
    """Warn once that a model's stream has ended without a count of its tokens."""
    turn.warn_once(
        "usage",
        f"a model has streamed without reporting its usage, which counts as 0: {way_out}",
        name="model-usage-missing",
    )
