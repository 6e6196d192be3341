"""The audit of the day in tools/chaos: each guarantee that it checks can be violated."""

import pytest

from tools.chaos_program.day.audit import audit, may_be_summarized, repeated_tools

MAIL, REFUND = "receipt-mail", "receipt-refund"


@pytest.mark.parametrize(
    ("events", "is_excused"),
    [
        ("began SIGKILL began", True),
        ("began SIGTERM began", True),
        ("began ended SIGKILL began", True),
        ("began ended outage began", True),
        ("began ended prompted outage began", False),
        ("began began", False),
        ("began ended began", False),
        ("began ended SIGTERM began", False),
        ("began SIGTERM ended began", False),
        ("began SIGTERM pause ended began", True),
        ("began ended prompted SIGKILL began", False),
    ],
)
def test_only_a_tool_that_was_cut_off_may_repeat(events, is_excused):
    facts = {"by": "w", "worker": "w", "tool": "mail", "message": "m", "receipt": MAIL, "results": [MAIL]}
    entries = [
        {"what": "fault" if "SIG" in one else one, "signal": one, "at": at, "drain_s": 1.5, **facts}
        for at, one in enumerate(events.split())
    ]
    assert len(list(repeated_tools(entries))) == (0 if is_excused else 1)


def approved_refund():
    """The journal of one message, with names for the entries and the turns of its history."""
    sent = {"text": "m refund approve", "photos": ["photo"], "reply": "", "receipts": [MAIL]}
    asking = {"id": "m", **sent, "answers": [], "deciders": [], "asks": True, "stopped": False}
    answering = asking | {"id": "a", "text": "", "photos": [], "answers": [True], "deciders": ["boss"], "asks": False}
    answering |= {"reply": f"Done: m photo {MAIL} {REFUND}", "receipts": [REFUND]}
    entries = {
        "mail": {"what": "began", "message": "m", "tool": "mail", "receipt": MAIL, "deps": []},
        "saw": {"what": "saw", "message": "m", "user": "ann", **sent, "failures": 0, "outcome": "succeeded"},
        "asked": {"what": "notified", "turn": "m"},
        "opened": {"what": "opened", "message": "m", "status": 202, "is_late": False},
        "refund": {"what": "began", "message": "m", "tool": "refund", "receipt": REFUND, "deps": [MAIL]},
        "prompted": {"what": "prompted", "message": "m", "results": [MAIL, REFUND]},
        "answered": {"what": "notified", "turn": "a"},
        "reloaded": {"what": "reloaded", "user": "ann", "turns": [asking, answering]},
    }
    for at, entry in enumerate(entries.values()):
        entry |= {"at": at, "by": "w"}
    return list(entries.values()), entries | {"asking": asking, "answering": answering}


def test_clean_journal_passes_the_audit():
    assert list(audit(approved_refund()[0])) == []


@pytest.mark.parametrize(
    ("name", "change", "violation"),
    [
        ("saw", {"outcome": "discarded"}, "is not stopped in the history"),
        ("reloaded", {"turns": []}, "a history has [] instead of ['m']"),
        ("saw", {"outcome": "kept"}, "is not stopped in the history"),
        ("saw", {"failures": 1}, "more often than its model"),
        ("saw", {"receipts": ["receipt-other"]}, "which its user saw"),
        ("asking", {"photos": []}, "has the photos [] in the history"),
        ("asking", {"reply": "Hi"}, "has the reply 'Hi' in the history"),
        ("answering", {"receipts": []}, "which its model saw"),
        ("answering", {"reply": f"Done: m {MAIL} {REFUND}"}, "the model has replied"),
        ("answering", {"reply": f"Done: m photo finished {REFUND}"}, "the model has replied"),
        ("answering", {"deciders": ["expired"]}, "has ended with"),
        ("refund", {"deps": []}, "had the deps []"),
        ("answered", {"turn": "other"}, "on_turn_ended has missed a"),
        ("opened", {"status": 404}, "no notification has led the approver"),
        ("opened", {"status": 200}, "refunded without an approval"),
        ("opened", {"status": 200}, "instead of one of [[([False], ['expired'])]]"),
    ],
)
def test_violated_guarantee_is_reported(name, change, violation):
    entries, named = approved_refund()
    named[name].update(change)
    assert violation in "\n".join(audit(entries))


@pytest.mark.parametrize(
    ("events", "is_excused"),
    [("began ended SIGKILL", True), ("began ended SIGTERM", False), ("began ended prompted SIGKILL", False)],
)
def test_streamed_result_may_be_replaced_only_if_its_tool_may_repeat(events, is_excused):
    entries, named = approved_refund()
    named["saw"]["receipts"] = ["receipt-lost", MAIL]
    facts = named["mail"] | {"worker": "w", "receipt": "receipt-lost", "results": ["receipt-lost"], "drain_s": 1}
    earlier = [facts | {"what": "fault" if "SIG" in event else event, "signal": event} for event in events.split()]
    assert (list(audit(earlier + entries)) == []) == is_excused


def test_discarded_turn_stays_if_and_only_if_its_approved_tool_has_finished():
    entries, named = approved_refund()
    named["saw"]["outcome"] = "discarded"
    named["answering"]["stopped"] = True
    assert list(audit(entries)) == []
    named["answering"]["receipts"] = []
    assert "a history has ['m'] instead of []" in audit(entries)
    named["reloaded"]["turns"] = []
    assert list(audit(entries)) == [f"m lacks {[REFUND]} in the history, which its model saw"]


@pytest.mark.parametrize(
    ("outcomes", "results_at_failures", "is_excused"),
    [
        ("kept discarded succeeded", [[[MAIL]], [[]], [[]]], True),
        ("kept discarded succeeded", [[[]], [[MAIL]], [[]]], False),
        ("kept discarded succeeded", [[[]], [[]], []], False),
        ("kept discarded succeeded", [[], [[]], [[]]], False),
        ("kept succeeded succeeded", [[[]], [[]], [[]]], False),
        ("succeeded discarded succeeded", [[[]], [[]], [[]]], False),
    ],
)
def test_model_may_forget_a_kept_failure_only_after_two_refusals(outcomes, results_at_failures, is_excused):
    sights = [{"message": number, "outcome": outcome} for number, outcome in enumerate(outcomes.split())]
    index = {
        ("model failed", number): [{"results": results} for results in failures]
        for number, failures in enumerate(results_at_failures)
    }
    assert may_be_summarized(sights, index) == is_excused
