"""``--sample``: a fixed subset of the large grids, kill points, seeds and generated examples, for CI.

``GRIDS`` names the parameters that take turns. A test runs once for each combination of its other parameters, with one
choice of these. Cases are then added until each of their values occurs somewhere in the file. A hash of the case's name
makes the choice, so every run makes the same one, and a new test doesn't change that of another.
"""

import hashlib
import re

# For a folder, file or test in tests/. The longest prefix applies, so an empty entry keeps a test's grid whole.
GRIDS = {
    "integration/": "engine_url",
    "integration/agentchat/test_snapshots.py": "shared",
    "integration/conversations/conformance/": "forker",
    "integration/conversations/test_approvers_in_frameworks.py": "framework",
    "integration/conversations/test_begun_tools.py": "chat framework",
    "integration/conversations/test_cut_arguments.py": "client",
    "integration/conversations/test_deadlines.py": "framework engine_url",
    "integration/conversations/test_editing.py": "framework",
    "integration/conversations/test_factory_state.py": "take",
    "integration/conversations/test_history_messages.py": "stream first second",
    "integration/conversations/test_is_replaying.py": "say",
    "integration/conversations/test_keep_failed.py": "framework",
    "integration/conversations/test_late_answers.py": "approvers framework",
    "integration/conversations/test_long_turns.py": "framework take_turn",
    "integration/conversations/test_persisted_deploys.py": "deploy",
    "integration/conversations/test_raised_tools.py": "each_desk",
    "integration/conversations/test_reasoning.py": "stream",
    "integration/conversations/test_strict_providers.py": "framework api stream",
    "integration/conversations/test_tool_call_ids.py": "take",
    "integration/docs/test_framework_table.py": "framework kind",
    "integration/http/ai_sdk/": "page",
    "integration/http/test_keeping.py::test_next_message_repeats_no_effect": "protocol framework",
    "integration/langgraph/test_declined_requests.py": "limit mode",
    "integration/state/": "",
    "integration/testing/test_crash_applications.py": "framework",
    "integration/testing/test_crash_effects.py": "place",
    "simulation/test_slow_links.py": "route",
}

IGNORE_GAP = r"ignore:only \d+ of \d+ runs with faults"
"""The filter for the warning of a ``crash_test`` that has tried only a sample."""

is_on = False
"""Whether this run takes samples. conftest.py sets it before tests are collected."""


def reduced(whole, *, to):
    """``whole``, or less in a sample: for a count of runs, or for cases that overlap, such as seeds."""
    return to if is_on else whole


def kill_points(count=4):
    """The ``max_runs`` of an expensive ``crash_test``, which then draws a sample from a fixed seed."""
    return reduced(200, to=count)


def with_kill_points(source):
    """The source of an example's test, whose ``crash_test`` tries only ``kill_points()``."""
    if not is_on:
        return source
    limited, calls = re.subn(r"\bcrash_test\([\w., ]+(?=\))", rf"\g<0>, max_runs={kill_points()}", source)
    assert calls, "the example has no plain call of crash_test"
    return f"{limited}\nimport pytest\npytestmark = pytest.mark.filterwarnings({IGNORE_GAP!r})\n"


def sample(points, count, name):
    """The kill points or variants for a test's own loop: ``count`` of them, which ``name`` chooses."""
    return sorted(points, key=lambda point: _rank(f"{name} {point}"))[:count] if is_on else points


def sample_of_grids(items):
    """The test cases to run."""
    items = sorted(items, key=lambda item: _rank(item.nodeid))
    first_cases = {}
    for item in items:
        test, (_, others) = item.nodeid.partition("[")[0], _values_of(item)
        first_cases.setdefault((test, others), item)
    chosen = set(first_cases.values())
    seen = {value for item in chosen for value in _values_of(item)[0]}
    for item in items:
        if missing := _values_of(item)[0] - seen:
            chosen.add(item)
            seen |= missing
    return chosen


def _values_of(item):
    """A case's values that take turns, and the others. Cases with equal others can stand in for each other."""
    prefix = max(filter(item.nodeid.removeprefix("tests/").startswith, GRIDS), key=len, default="")
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    rotating = parameters.keys() & GRIDS.get(prefix, "").split()
    if not rotating:
        return set(), item.nodeid
    file = item.nodeid.partition("::")[0]
    keys = {name: value if isinstance(value, str | int) else id(value) for name, value in parameters.items()}
    return {(file, name, keys[name]) for name in rotating}, tuple(keys[name] for name in keys if name not in rotating)


def _rank(name):
    return hashlib.sha256(name.encode()).digest()
