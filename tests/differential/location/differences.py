"""All that may depend on where a callee runs, with the sentence of the manual that says so."""

from collections.abc import Callable
from typing import NamedTuple

from tests.differential.location.scene import GRACE_S, PLACEMENTS


class Difference(NamedTuple):
    observation: str
    values: tuple
    """What is observed in each of ``PLACEMENTS``: on AutoGen's runtime, on one of ours, and on two."""
    applies_to: Callable
    sentence: str
    page: str = "reference/autogen.md"

    def value_in(self, placement):
        return self.values[PLACEMENTS.index(placement)]


def call_with(*acts):
    return lambda scenario: scenario.callee == "core" and scenario.act in acts


def gets_own_class(scenario):
    """The other frameworks show a tool's exception to the model."""
    fails_turn = scenario.callee == "hosted" and scenario.framework in ("langgraph", "pydantic_ai")
    return scenario.act == "raise own class" and (scenario.callee == "core" or fails_turn)


def is_below_turn(scenario):
    return scenario.is_in_turn and scenario.act == "answer" and scenario.callee != "hosted"


def is_replayed_if_local(scenario):
    return call_with("ask")(scenario) and scenario.framework != "langgraph"


def is_below_untraced_run(scenario):
    """The table's runs of OpenAI's SDK have tracing disabled."""
    return scenario.framework == "openai_agents" and scenario.act == "answer" and scenario.callee != "hosted"


GUIDE = "migrating-from-autogen.md"
CALLERS_TURN = (
    "`current_turn()`, `current_context()`, `tool_call_key()` and `ask()` reach a caller's turn only from the same"
    " process"
)
DEFAULT_TOPIC = "In a constructor, `DefaultTopicId()` always has the source `default`."
GIVES_UP = "A caller that gives up cancels the handler, which AutoGen lets finish."
OWN_TOKEN = "Cancelling it cancels a handler's task only in another process, and reaches no subscriber there."
REPLAYED = "replays the model calls and tools of a local agent, but `ask` raises after a call to any other"

DIFFERENCES = [
    Difference(
        "application's variable",
        (None, "acme", None),
        lambda scenario: scenario.act == "answer",
        "A local handler inherits your own context variables from its sender.",
    ),
    Difference(
        "same object",
        (True, True, False),
        lambda scenario: scenario.act == "answer" and scenario.callee != "hosted",
        "A message to another process is a copy, but a local handler still gets the sender's own object.",
        GUIDE,
    ),
    Difference(
        "exception",
        ("OutOfStockError", "OutOfStockError", "RemoteCallError"),
        gets_own_class,
        "you must register your own exception classes",
        GUIDE,
    ),
    Difference("token cancelled", (None, 0, 0), call_with("cancel task"), GIVES_UP, GUIDE),
    Difference(
        "task cancelled", (None, GRACE_S, GRACE_S), call_with("cancel task", "cancel task with token"), GIVES_UP, GUIDE
    ),
    Difference("token cancelled", (None, None, 0), call_with("cancel task with token"), "A timeout doesn't cancel it."),
    Difference("task cancelled", (None, None, GRACE_S), call_with("cancel token"), OWN_TOKEN),
    Difference(
        "token cancelled",
        (0, 0, None),
        lambda scenario: scenario.callee == "subscriber" and scenario.act == "cancel token",
        OWN_TOKEN,
    ),
    Difference(
        "constructor's topic",
        ("ann", "default", "default"),
        lambda scenario: scenario.caller == "handler" and scenario.act == "metadata",
        DEFAULT_TOPIC,
    ),
    Difference(
        "async factory's topic",
        ("ann", "default", "default"),
        lambda scenario: scenario == ("handler", "subscriber", "metadata"),
        DEFAULT_TOPIC,
    ),
    Difference("turn", (None, "caller", None), is_below_turn, CALLERS_TURN),
    Difference("turn context", (None, "caller", None), is_below_turn, CALLERS_TURN),
    Difference("has tool call key", (False, True, False), is_below_turn, CALLERS_TURN),
    Difference(
        "libraries' variables",
        ([], ["current_span", "current_trace"], []),
        is_below_untraced_run,
        "A run with `tracing_disabled=True` also keeps the local agents that it calls from exporting spans.",
        "openai-agents.md",
    ),
    Difference("ask has raised", (None, False, True), is_replayed_if_local, REPLAYED, "approvals.md"),
]
