"""The host decides whether a model streams. Some providers accept nothing else, and some report no usage then."""

from __future__ import annotations

import re

from zmqagents.conversations.context import TurnContext, current_context

_NO_FORCED_STREAM = "if the provider can't be asked for it, pass stream=False to host()"


def may_require_stream(error: BaseException) -> bool:
    """Whether a request without a stream may have been refused for that. No status code says so.

    A wrong True costs one more request, or gives a needless hint.
    """
    return isinstance(error, NotImplementedError) or re.search(r"\bstream", str(error), re.IGNORECASE) is not None


def hint_at_stream(error: BaseException, way_out: str) -> None:
    """A model call has failed, and the adapter can't repeat it as a stream. Add a note to the exception."""
    turn = current_context()
    if turn is not None and not turn.is_streaming and may_require_stream(error):
        hint = f"this turn doesn't make its model stream; if the provider accepts nothing else, {way_out}"
        vars(error)["__notes__"] = [*getattr(error, "__notes__", ()), hint]
        turn.warn_once("stream only", hint)  # Python 3.10 doesn't print notes


def warn_of_missing_usage(turn: TurnContext, way_out: str = _NO_FORCED_STREAM) -> None:
    """A model's stream has ended without a count of its tokens."""
    turn.warn_once("usage", f"a model has streamed without reporting its usage, which counts as 0: {way_out}")
