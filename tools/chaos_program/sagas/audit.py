"""Compares the effects of orders, the journals of the workers, and the outcomes of the jobs."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from pathlib import Path

from tools.chaos_program.journal import Entry
from tools.chaos_program.sagas.shop import EFFECTS, SHIPPING_TRIES


def effects_in(folder: Path) -> defaultdict[int, set[str]]:
    """By order."""
    effects: defaultdict[int, set[str]] = defaultdict(set)
    for path in (folder / EFFECTS).iterdir():
        number, _, effect = path.name.partition(" ")
        effects[int(number)].add(effect)
    return effects


def wrong_effects(number: int, effects: AbstractSet[str], outcome: str) -> Iterator[str]:
    """``outcome`` is the response of the order's finished job, or "cancelled"."""
    subject = f"order {number} ({outcome}; {', '.join(sorted(effects))})"
    ends = effects & {"ship", "refund"}
    if len(ends) != ("charge" in effects):
        yield f"{subject} must be either shipped or refunded if it was charged, and else neither"
    elif outcome != "cancelled" and ends != {outcome}:
        yield f"{subject} has another outcome than its job reports"
    if len({effect.split()[1] for effect in effects if effect.startswith(("reserve ", "settle "))}) > 1:
        yield f"{subject} has dealt with both suppliers"
    if "ship" in effects and "pack" not in effects:
        yield f"{subject} was shipped before it was packed"


@dataclass
class StepFindings:
    """What the journals say about all steps."""

    runs: int = 0
    repeats: int = 0
    """Runs after one that was cut off: the handler had not seen it end, and it was no failed try of a retried step."""
    broken: list[str] = field(default_factory=list)


def audit_steps(entries: Iterable[Entry]) -> StepFindings:
    """A step that a handler has seen end, or has cancelled, never runs again, and every replay sees the same."""
    findings = StepFindings()
    seen: dict[str, str] = {}
    runs: Counter[str] = Counter()
    failures: Counter[str] = Counter()
    for entry in entries:
        subject = f"step {entry['step']!r} of order {entry['order']}"
        if entry["what"] == "seen":
            if seen.setdefault(subject, entry["outcome"]) != entry["outcome"]:
                findings.broken.append(f"{subject} gave {seen[subject]!r}, and then {entry['outcome']!r}")
        elif entry["what"] == "raised":
            failures[subject] += entry["step"] == "ship"
        elif subject in seen:
            findings.broken.append(f"{subject} ran again on {entry['by']} after it had given {seen[subject]!r}")
        elif entry["step"].startswith("quote") and f"step 'reserve' of order {entry['order']}" in seen:
            findings.broken.append(f"{subject} ran again on {entry['by']} after it had lost its race")
        else:
            runs[subject] += 1
    findings.runs = runs.total()
    for subject, count in runs.items():
        retries = min(failures[subject], SHIPPING_TRIES - 1)
        findings.repeats += max(count - 1 - retries, 0)
    return findings
