"""The audit of the sagas in tools/chaos: each guarantee that it checks can be violated."""

import pytest

from tools.chaos_program.sagas.audit import audit_steps, wrong_effects


@pytest.mark.parametrize(
    ("effects", "outcome", "violation"),
    [
        ("charge,reserve north,pack,ship,settle north", "ship", ""),
        ("charge,refund", "cancelled", ""),
        ("open", "cancelled", ""),
        ("charge,pack,ship,refund", "ship", "either shipped or refunded"),
        ("charge", "cancelled", "either shipped or refunded"),
        ("refund", "cancelled", "and else neither"),
        ("charge,refund", "ship", "another outcome"),
        ("charge,reserve north,refund,settle south", "refund", "both suppliers"),
        ("charge,ship", "ship", "before it was packed"),
    ],
)
def test_effects_of_an_order(effects, outcome, violation):
    found = list(wrong_effects(1, set(effects.split(",")), outcome))
    assert [violation in text for text in found] == [True] * bool(violation)


@pytest.mark.parametrize(
    ("step", "events", "repeats", "violation"),
    [
        ("charge", "began seen:a seen:a", 0, ""),
        ("charge", "began began seen:a", 1, ""),
        ("ship", "began raised began raised seen:a", 0, ""),
        ("ship", "began raised began raised began seen:a", 1, ""),
        ("charge", "began seen:a began", 0, "ran again"),
        ("charge", "began seen:a seen:b", 0, "gave 'a', and then 'b'"),
    ],
)
def test_only_a_step_that_was_cut_off_may_repeat(step, events, repeats, violation):
    parts = [event.partition(":") for event in events.split()]
    findings = audit_steps({"by": "w", "order": 1, "step": step, "what": what, "outcome": of} for what, _, of in parts)
    assert findings.repeats == repeats
    assert [violation in text for text in findings.broken] == [True] * bool(violation)


def test_loser_of_a_race_may_not_run_again():
    events = [("began", "quote north"), ("seen", "reserve"), ("began", "quote north")]
    findings = audit_steps({"by": "w", "order": 1, "step": step, "what": what, "outcome": ""} for what, step in events)
    assert findings.broken == ["step 'quote north' of order 1 ran again on w after it had lost its race"]
