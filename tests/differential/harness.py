"""Runs a pattern from a framework's manual unhosted and hosted, and compares the runs.

A test module declares its patterns, and passes each to ``compare``::

    patterns = Patterns(MyAdapter, unhosted)

    @patterns.add("Refund order 7", Answer(True), is_killed=True)
    def approval(probe):
        return Agent(ScriptedModel(probe), tools=[...])

    @pytest.mark.parametrize("pattern", patterns, ids=str)
    async def test_hosted_agent_behaves_as_unhosted(pattern):
        await compare(pattern)

``unhosted(agent)`` returns an asynchronous function that takes each turn, a ``Say`` or an ``Answer``, as a user of the
framework would, and returns a ``TurnResponse``. The runs must agree on its text, output, files and requests (without
their ids and texts), or on the class of the exception; and on the calls that the probe has logged, in any order.
"""

import contextlib
import logging
import re
import uuid
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import pytest

from tests.differential.probe import Probe
from tests.support.clusters import new_cluster, within
from tests.support.sampling import sample
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents.conversations import Conversation, TextDelta, TurnResponse, Usage, host
from zmqagents.conversations.messages import to_json
from zmqagents.runtime.durable.attempt.handler import current_attempt

_CLOSING_MESSAGE = re.compile(r'(\["ai", "|"\w+: )\[This turn has failed\.\]"(, \[\], ""\])?, ')
"""The one message that a host adds to a kept turn, as the patterns' models log it."""


@dataclass(frozen=True)
class Say:
    text: str = ""
    files: tuple = ()
    data: Any = None
    context: Any = None


@dataclass(frozen=True)
class Answer:
    """Answers all open requests: with this value, or with what this function returns for each ``InputRequest``."""

    value: Any

    def to(self, request):
        return self.value(request) if callable(self.value) else self.value


@dataclass(frozen=True)
class Pattern:
    build: Callable[[Probe], Any]
    """Creates a fresh agent. Only the probe outlives a kill."""
    turns: tuple[Say | Answer, ...]
    adapter: type
    unhosted: Callable[[Any], Callable]
    options: Mapping[str, Any] | Callable[[Probe], Mapping[str, Any]] = field(default_factory=dict)
    """For ``host``."""
    repeats: tuple[str, ...] = ()
    """The names of the models and tools whose finished calls run again after some failure."""
    warning: str = ""
    """A regular expression that the host's log must match when one of those is repeated."""
    raises: bool = False
    """Whether a turn raises."""
    is_shareable: bool = True
    """Whether the agent can be hosted without a factory, as the run with ``send`` does."""
    is_stream_stable: bool = True
    """Whether a reader of ``parts`` is left with the same text and tool calls after a failure as without one."""
    check_parts: Callable[[list[list]], None] | None = None
    """Asserts on the parts of each turn, in the runs with ``stream`` and ``submit``."""
    compares_history: bool = False
    """Whether the texts in the history must equal the list ``said``, an attribute of the unhosted agent's function."""
    usage_per_call: Usage | None = None
    """What each logged model call reports. The responses of a hosted run must add up to that, with any failure."""
    is_killed: bool = False
    """Whether it belongs to the sample that also runs through SIGKILL."""
    is_supported: bool = True
    """Whether the installed version of the framework has the feature."""

    def __str__(self):
        return self.build.__name__


class Patterns(list):
    """Those of one module, with the defaults for their fields."""

    def __init__(self, adapter, unhosted, **defaults):
        super().__init__()
        self._defaults = {"adapter": adapter, "unhosted": unhosted, **defaults}

    def add(self, *turns, **fields):
        """Decorates ``build``. A turn may be a string."""

        def decorate(build):
            said = tuple(Say(turn) if isinstance(turn, str) else turn for turn in turns)
            self.append(Pattern(build, said, **self._defaults | fields))
            return build

        return decorate


@dataclass
class Run:
    label: str
    outcomes: list = field(default_factory=list)
    parts: list = field(default_factory=list)
    calls: list = field(default_factory=list)
    errors: list = field(default_factory=list)
    usage: Usage = field(default_factory=Usage)
    said: list | None = None

    async def add(self, taking):
        """Await a turn, and return its requests."""
        try:
            response = await taking
        except Exception as error:  # noqa: BLE001 - it is compared
            self.outcomes.append({"raised": type(error).__name__})
            self.errors.append(error)
            return ()
        self.usage += response.usage
        requests = [to_json([one.kind, one.tool, one.arguments]) for one in response.requests]
        outcome = {"text": response.text, "output": to_json(response.output), "files": list(response.files)}
        self.outcomes.append(outcome | {"requests": sorted(requests, key=repr), "refusal": response.refusal})
        return response.requests


async def compare(pattern):
    """With ``send``, ``stream`` and ``submit``; then with ``submit`` and an attempt that is lost after each call."""
    if not pattern.is_supported:
        pytest.skip("needs a later version of the framework")
    expected = await run_unhosted(pattern)
    repeated = set()
    async with new_cluster() as cluster:
        runtime = await cluster.host(state=MemoryRecordStore(RecordData()), drain_timeout_s=0.1)
        with warnings_logged() as log:
            for method in (*sample(("send", "stream"), 1, pattern), "submit"):
                unfailed = await _run_here(runtime, pattern, method)
                assert_same(pattern, expected, unfailed)
            counts = range(1, len(expected.calls) + 1)
            for count in counts if pattern.repeats else _sample_of(counts, pattern):  # a sample could miss a repeat
                run = await _run_here(runtime, pattern, "submit", lose_after=count)
                repeated |= assert_same(pattern, expected, run, log)
                if pattern.is_stream_stable:
                    assert list(map(_shown, run.parts)) == list(map(_shown, unfailed.parts)), run.label
    assert not [line for line in log if line.name == "model-calls-unrecorded"], "model calls are miscounted"
    assert repeated == set(pattern.repeats), "the pattern declares calls that are never repeated"


async def compare_failed(pattern):
    """For a pattern whose first turn fails after a tool. An attempt's loss would repeat the failed call, so none is."""
    expected = await run_unhosted(pattern)
    assert ["raised" in outcome for outcome in expected.outcomes] == [True] + [False] * (len(pattern.turns) - 1)
    async with new_cluster() as cluster:
        runtime = await cluster.host(state=MemoryRecordStore(RecordData()), drain_timeout_s=0.1)
        for method in ("send", "stream", "submit"):
            run = await _run_here(runtime, pattern, method)
            run.calls = [call._replace(input=_CLOSING_MESSAGE.sub("", call.input)) for call in run.calls]
            assert_same(pattern, expected, run)


def _sample_of(counts, pattern):
    """Always includes the last call, since a loss there replays all of its turn."""
    return [*sample(counts[:-1], 1, pattern), counts[-1]]


async def run_unhosted(pattern):
    probe, run = Probe(), Run("unhosted")
    take = pattern.unhosted(pattern.build(probe))
    for turn in pattern.turns:
        await within(run.add(take(turn)))
    if run.errors and not pattern.raises:
        raise run.errors[0]
    assert bool(run.errors) == pattern.raises, "no turn has raised"
    assert probe.calls, "the pattern has logged no call"
    run.calls = probe.calls
    run.said = take.said if pattern.compares_history else None
    return run


def assert_same(pattern, expected, run, log=None):
    """Returns the names of the repeated calls. Only a run with a failure has a ``log``, and may have any."""
    if run.errors and not pattern.raises:
        raise AssertionError(f"{run.label}: a turn has raised") from run.errors[0]
    assert run.outcomes == expected.outcomes, f"{run.label}: {run.errors}"
    assert run.said == expected.said, f"{run.label}: other texts in the history"
    assert sorted(set(run.calls)) == sorted(set(expected.calls)), f"{run.label}: other prompts or arguments"
    assert not Counter(expected.calls) - Counter(run.calls), f"{run.label}: calls are missing"
    repeated = {call.name for call in Counter(run.calls) - Counter(expected.calls)}
    assert repeated <= set(() if log is None else pattern.repeats), f"{run.label}: calls were repeated"
    if repeated:
        assert pattern.warning, "a pattern with repeats needs a warning"
        assert any(re.search(pattern.warning, line) for line in log), f"{run.label}: repeated silently; log: {log}"
    if pattern.usage_per_call is not None and not pattern.raises:
        paid = [pattern.usage_per_call for call in run.calls if call.kind == "model"]
        assert run.usage == sum(paid, Usage()), f"{run.label}: other usage"
    if pattern.check_parts is not None and run.parts:
        pattern.check_parts(run.parts)
    return repeated


async def _run_here(runtime, pattern, method, lose_after=None):
    probe, name = Probe(lose_after), f"{pattern}_{method}_{lose_after}"
    await host_pattern(runtime, pattern, probe, name, abandonment, is_shared=method == "send" and pattern.is_shareable)
    label = method if lose_after is None else f"lost after call {lose_after}"
    run = await converse(Conversation(runtime, name, uuid.uuid4().hex), pattern, method, label)
    assert probe.was_lost == (lose_after is not None), f"{label}: the failure was not injected; {run.outcomes}"
    run.calls = probe.calls
    return run


def abandonment():
    """As when another host has taken the job over: nothing more of this attempt is stored."""
    attempt = current_attempt.get()
    return attempt and attempt.abandon


async def host_pattern(runtime, pattern, probe, name, loss_of_attempt, *, is_shared=False):
    """``loss_of_attempt`` is called in each attempt, and returns the function that loses it."""

    class Watched(pattern.adapter):
        async def run(self, turn):
            probe.begin_attempt(loss_of_attempt())
            try:
                result = await super().run(turn)
            except Exception:
                await probe.pause_if_due()
                raise
            await probe.pause_if_due()
            return result

    agent = pattern.build(probe) if is_shared else lambda: pattern.build(probe)
    options = pattern.options(probe) if callable(pattern.options) else pattern.options
    await host(runtime, agent, name=name, adapter=Watched, **options)


async def converse(chat, pattern, method, label):
    run, requests = Run(label), ()
    for turn in pattern.turns:
        if isinstance(turn, Answer):
            given = {"answers": {request.id: turn.to(request) for request in requests}}
        else:
            given = {name: value for name, value in vars(turn).items() if value is not None}
        try:
            requests = await within(run.add(_take(chat, method, given, run.parts)))
        except TimeoutError:
            raise AssertionError(f"{label}: {turn} hangs") from None
    if pattern.compares_history:
        messages = [one for entry in await within(chat.history()) for one in entry.messages]
        run.said = [one.text for one in messages if one.kind == "text"]
    return run


async def _take(chat, method, given, parts_by_turn):
    if method == "send":
        return await chat.send(**given)
    parts_by_turn.append(parts := [])
    if method == "stream":
        async for part in chat.stream(**given):
            if isinstance(part, TurnResponse):
                response = part
            else:
                parts.append(part)
        return response
    turn = await chat.submit(**given)
    async for part in turn.parts():
        if part.restarted:
            parts.clear()
        parts.append(part.message)
    return await turn.result()


def _shown(parts):
    """The text of each source, and how many other parts there are of each class and tool."""
    texts, others = defaultdict(str), Counter()
    for part in parts:
        if isinstance(part, TextDelta):
            texts[part.source] += part.text
        else:
            others[type(part).__name__, getattr(part, "name", "")] += 1
    return dict(texts), others


class LogLine(str):  # noqa: SLOT000 - it has an attribute
    """A record's sentence, with its ``name``."""


def _line_of(record):
    line = LogLine(record.getMessage())
    line.name = getattr(record, "zmqagents_name", None)  # programs of earlier releases lack ``name_of``
    return line


@contextlib.contextmanager
def warnings_logged(add=None):
    """A list of what the host logs as warnings. ``add`` gets them instead."""
    lines, logger = [], logging.getLogger("zmqagents")
    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda record: (add or lines.append)(_line_of(record))
    logger.addHandler(handler)
    try:
        yield lines
    finally:
        logger.removeHandler(handler)
