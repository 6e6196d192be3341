"""Counts the effects of one run of a crash test, as the external services would."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterator
from typing import Any

from zmqagents.testing.effects import ReportedEffect
from zmqagents.testing.outcomes import plain
from zmqagents.testing.timeline import times


class EffectLedger:
    """The effects that have happened, and the rules that they have broken whatever the other runs do."""

    def __init__(self) -> None:
        self.effects: dict[str, list[tuple[Any, ...]]] = defaultdict(list)
        """The details of each effect by name; see ``CrashOutcome.effects``."""
        self._requests: dict[tuple[str, Hashable], object] = {}
        self._conflict = ""
        self._repeatable: list[tuple[str, object]] = []
        """The name and request of each effect with ``may_repeat``, including the repeats."""

    def record(self, effect: ReportedEffect) -> str:
        """Count an effect unless it is a repeat, and return a remark for the timeline."""
        name, key, request = effect.name, effect.key, plain(effect.details)
        remark = "without a key" if key is None else f"with key {key!r}"
        if key is not None and (name, key) in self._requests:
            if self._requests[name, key] == request:
                return f"{remark}: a repeat, which the service ignores"
            self._conflict = f"effect {name!r} got two different requests with the key {key!r}"
            return f"{remark}: ANOTHER REQUEST HAD THIS KEY"
        self._requests[name, key] = request
        if effect.may_repeat:
            self._repeatable.append((name, request))
            if self._repeatable.count((name, request)) > 1:
                return f"{remark}: a repeat"
        self.effects[name].append(effect.details)
        return remark

    def violations(self, faults: int) -> Iterator[tuple[str, str]]:
        """Yield the problem and the advice for each rule that a run with this number of faults has broken."""
        if self._conflict:
            yield (
                self._conflict,
                (
                    "A real service would refuse or drop the second request. Give each action its own key, and compute"
                    " timestamps and random values in an earlier step."
                ),
            )
        allowed = f"at most {times(1 + faults)}" if faults else "once"
        for name, request in self._repeatable:
            if (count := self._repeatable.count((name, request))) > 1 + faults:
                yield (
                    f"effect {name!r} happened {times(count)} instead of {allowed}",
                    (
                        "may_repeat allows one repeat for each crash. Code outside steps also runs again after a wait"
                        " or a retry. If these are separate actions, give each its own details."
                    ),
                )
