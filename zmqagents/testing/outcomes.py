"""What a run of a crash test leaves behind, and how two runs are compared.

Values are compared exactly until two undisturbed runs disagree on one. Only that value is then compared loosely: with
its random ids and timestamps masked if that makes the runs agree, and otherwise by its type. Masking everything that
looks random would also hide a wrong hash or date.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

_RANDOM_ID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|(?=\d*[a-f])[0-9a-f]{16,}")
_ID_COUNT = "the number of distinct random ids"
_TIMESTAMP = re.compile(r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d[\d:.]*")


@dataclass(frozen=True)
class CrashOutcome:
    """What one run of a crash test has left behind. ``check`` receives it."""

    result: Any
    """What the scenario returned."""
    effects: dict[str, list[tuple[Any, ...]]]
    """The details of each ``effect`` by name, in order. Other names give an empty list.

    It omits the repeats of a key, and those that ``may_repeat`` allows.
    """
    states: dict[str, Any]
    """The persisted state of each agent, by ids such as ``"shop/ann"``. For a conversation, its history."""
    failures: list[str]
    """The errors of the jobs, reminders and stored events that have failed for good, and of stopped jobs."""


class Difference(NamedTuple):
    """A value on which two runs disagree. ``...`` stands for a missing one."""

    path: str
    expected: Any
    actual: Any


class Comparison:
    """Compares outcomes, as ``snapshot`` returns them, with that of an undisturbed run."""

    def __init__(self, expected: dict[str, Any], ignore: Sequence[str]) -> None:
        self._expected = expected
        self._ignored = [re.compile(re.escape(path).replace(r"\*", "[^]]*")) for path in ignore]
        self.varying: dict[str, Callable[[Any], object]] = {}
        """The function that gives what is still compared, for each path that varies without a crash."""

    def differences(self, actual: dict[str, Any]) -> list[Difference]:
        """Return the differences that are neither ignored nor known to occur without a crash."""
        found = (difference for name in actual for difference in _differences(name, self._expected[name], actual[name]))
        differences = [difference for difference in found if not self._is_tolerated(difference)]
        # Beside another difference, that in the number of ids is only a consequence.
        return [difference for difference in differences if difference.path != _ID_COUNT] or differences

    def learn(self, undisturbed: dict[str, Any]) -> None:
        """Tolerate the texts and numbers that differ in another undisturbed run. A list's length must never vary."""
        for path, expected, actual in self.differences(undisturbed):
            if isinstance(expected, str | int | float):
                self.varying[path] = masked if masked(expected) == masked(actual) else type

    def _is_tolerated(self, difference: Difference) -> bool:
        path, expected, actual = difference
        compared = self.varying.get(path, repr)  # by its repr, NaN equals NaN
        return compared(expected) == compared(actual) or any(pattern.match(path) for pattern in self._ignored)


def _differences(path: str, expected: Any, actual: Any) -> Iterator[Difference]:
    match expected, actual:
        case list(), list() if len(expected) == len(actual):
            for index, pair in enumerate(zip(expected, actual, strict=True)):
                yield from _differences(f"{path}[{index}]", *pair)
        case dict(), dict() if _differ_in_random_keys(expected, actual):
            # The keys can't pair the items, so the contents do.
            yield Difference(f"{path}.keys()", *(", ".join(sorted(side, key=masked)) for side in (expected, actual)))
            items = (sorted(side.items(), key=masked) for side in (expected, actual))
            for (key, value), (_, other) in zip(*items, strict=True):
                yield from _differences(f"{path}[{masked(key)}]", value, other)
        case dict(), dict():
            missing: object = [] if path == "effects" else ...
            for key in expected | actual:
                yield from _differences(f"{path}[{key!r}]", expected.get(key, missing), actual.get(key, missing))
        case _ if expected != actual:
            yield Difference(path, expected, actual)


def _differ_in_random_keys(expected: dict[str, Any], actual: dict[str, Any]) -> bool:
    return expected.keys() != actual.keys() and sorted(map(masked, expected)) == sorted(map(masked, actual))


def snapshot(outcome: CrashOutcome) -> dict[str, Any]:
    """Return an outcome as plain data, with the effects sorted, since concurrent steps end in any order."""
    effects = {name: sorted(plain(calls), key=_sort_key) for name, calls in outcome.effects.items()}
    data = {
        "failures": outcome.failures,
        "effects": effects,
        "states": plain(outcome.states),
        "result": plain(outcome.result),
    }
    # Masking alone would miss an id that a replay has drawn again, so that the result and an effect no longer share it.
    return {**data, _ID_COUNT: len(set(_RANDOM_ID.findall(repr(data))))}


def _sort_key(details: object) -> tuple[str, str]:
    return masked(details), repr(details)


def plain(value: object) -> Any:
    """Return a copy of a value that consists of JSON's types."""
    from pydantic_core import to_jsonable_python  # noqa: PLC0415 - keeps the plugin quick to import

    try:
        return to_jsonable_python(value, fallback=_contents_of, bytes_mode="hex")
    except TypeError, ValueError:  # it has a cycle, or a key that JSON can't express
        return repr(value)


def _contents_of(value: object) -> object:
    shows_only_address = type(value).__repr__ is object.__repr__
    return getattr(value, "__dict__", repr(value)) if shows_only_address else repr(value)


def masked(value: object) -> str:
    """Return a value's ``repr``, with placeholders for UUIDs, long hexadecimal numbers and ISO timestamps."""
    return _TIMESTAMP.sub("<time>", _RANDOM_ID.sub("<id>", repr(value)))
