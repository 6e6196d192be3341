"""What ``admit`` makes of a request, given a transcript and what earlier turns have left."""

import pytest

from zmqagents import User
from zmqagents.conversations import Decision, InputRequest, TurnInput
from zmqagents.conversations.admission import (
    AnswerSet,
    CollectAnswers,
    EarlierWork,
    FailedAnswer,
    NativeTurn,
    RefuseTurn,
    RepeatResponse,
    TurnRequest,
    admit,
)
from zmqagents.conversations.history.phases import Asking, Paused
from zmqagents.conversations.history.transcript import Transcript
from zmqagents.errors import InputRequiredError, InvalidAnswerError, JobCancelledError, JobConflictError, JobError

ANN = User("ann")
BOB = User("bob")
NOTHING = EarlierWork()
HELLO = TurnRequest({"text": "Hello"}, "t1")
FINISHED = {"id": "t1", "input": {"text": "Hello"}, "response": {"text": "Hi"}}
ASKS = {"id": "t0", "input": {}, "response": {"requests": [{"id": "r", "kind": "approval", "tool": "refund"}]}}
OPEN = {"turns": 1, "ids": {"r": "call-1"}, "key": "k", "user": ["ann"], "context": {"shop": 7}}

IDLE = Transcript()
ASKING = Transcript(1, [ASKS], Asking(**OPEN))
PAUSED = Transcript(1, [ASKS], Paused(**OPEN, paused={"input": {"text": "Pay"}}))
WAITING = pytest.mark.parametrize("transcript", [ASKING, PAUSED], ids=["asking", "paused"])


def answer(value, request_id="r"):
    return TurnRequest({"answers": {request_id: value}}, "t2", user=BOB)


def native(digest="d", answered=()):
    return TurnRequest({"text": "Hello"}, "t1", native=NativeTurn(digest, None, answered))


def failed(value, **record):
    return EarlierWork(failed=[FailedAnswer("first", TurnInput(answers={"r": value}), **record)])


def assert_refused(verdict, cls, text=""):
    assert isinstance(verdict, RefuseTurn)
    assert type(verdict.error) is cls
    assert text in str(verdict.error)


def test_message_runs_with_its_own_context_and_user():
    start = admit(IDLE, TurnRequest({"text": "Hello"}, context={"a": 1}, user=BOB), NOTHING, state="state").start
    assert (start.given, start.context, start.user, start.state) == (TurnInput("Hello"), {"a": 1}, BOB, "state")


@WAITING
def test_answer_runs_with_the_context_and_user_of_its_exchange(transcript):
    start = admit(transcript, answer(True), NOTHING).start
    assert (start.context, start.user, start.has_earlier_steps) == ({"shop": 7}, ANN, False)


@pytest.mark.parametrize("transcript", [IDLE, ASKING], ids=["idle", "asking"])
def test_finished_turn_repeats_its_response(transcript):
    assert admit(transcript, HELLO, EarlierWork(FINISHED)) == RepeatResponse({"text": "Hi"})


def test_repeat_says_that_contents_were_dropped():
    assert admit(IDLE, HELLO, EarlierWork({**FINISHED, "truncated": True})).response["truncated"]


def test_cached_turn_repeats_its_native_response():
    assert admit(IDLE, native(), EarlierWork(cached=("d", ["own"]))) == RepeatResponse({}, ["own"])


@pytest.mark.parametrize(
    ("sent", "earlier"),
    [
        (TurnRequest({"text": "Bye"}, "t1"), EarlierWork(FINISHED)),
        (TurnRequest({"text": "Hello"}, "t1", {"a": 1}), EarlierWork(FINISHED)),
        (native("other"), EarlierWork({**FINISHED, "native": "d"})),
        (native("other"), EarlierWork(cached=("d", ["own"]))),
    ],
)
def test_id_of_another_request_is_refused(sent, earlier):
    assert_refused(admit(IDLE, sent, earlier), JobConflictError)


def test_stopped_turn_is_not_repeated():
    assert_refused(admit(IDLE, HELLO, EarlierWork({**FINISHED, "stopped": True})), JobCancelledError)


@WAITING
def test_message_is_refused_while_requests_are_open(transcript):
    assert_refused(admit(transcript, HELLO, NOTHING), InputRequiredError)


def test_native_message_runs_only_if_it_answers_an_open_request():
    assert admit(ASKING, native(answered={"call-1"}), NOTHING).start.given.answers is None
    assert_refused(admit(ASKING, native(answered={"call-2"}), NOTHING), InputRequiredError)


@pytest.mark.parametrize(
    ("transcript", "sent"), [(IDLE, answer(True)), (ASKING, answer(True, "other")), (ASKING, answer("yes"))]
)
def test_answer_that_does_not_fit_is_refused(transcript, sent):
    assert_refused(admit(transcript, sent, NOTHING), InvalidAnswerError)


def test_edited_arguments_need_an_adapter_that_applies_them():
    edit = answer({"approved": True, "arguments": {"sum": 1}})
    given = admit(ASKING, edit, NOTHING, can_edit_arguments=True).start.given
    assert (given.answers, given.decisions) == ({"r": True}, {"r": Decision(arguments={"sum": 1})})
    assert_refused(admit(ASKING, edit, NOTHING), InvalidAnswerError, "can't be edited")


def test_answers_are_collected_while_one_is_missing():
    answer_set = AnswerSet(TurnInput(answers={"r": True}), missing=(InputRequest("other"),))
    assert admit(ASKING, answer(True), EarlierWork(answer_set=answer_set)) == CollectAnswers(answer_set)


def test_complete_answer_set_runs_and_never_works_for_the_approver():
    anonymous = Transcript(1, [ASKS], Asking(**{**OPEN, "user": None}))
    answer_set = AnswerSet(TurnInput(answers={"r": True, "other": False}))
    start = admit(anonymous, answer(True), EarlierWork(answer_set=answer_set)).start
    assert (start.given, start.user) == (answer_set.given, None)


@WAITING
def test_same_answer_continues_a_failed_job_or_call(transcript):
    assert admit(transcript, answer(True), failed(True, journal="steps")).start.failed_journal == "steps"
    assert admit(transcript, answer(True), failed(True, notes={"a": 1})).start.failed_notes == {"a": 1}


@WAITING
def test_rejection_is_refused_after_tools_have_run_under_an_approval(transcript):
    assert_refused(admit(transcript, answer(False), failed(True, notes={})), InvalidAnswerError, "'first' has answered")


def test_approval_overrules_a_failed_rejection_only_of_an_ask():
    verdict = admit(PAUSED, answer(True), failed(False, notes={}))
    assert (verdict.overruled, verdict.start.has_earlier_steps) == (("first",), False)
    assert_refused(admit(ASKING, answer(True), failed(False, notes={})), InvalidAnswerError)


def test_job_that_was_overtaken_after_its_tools_is_refused():
    assert_refused(admit(IDLE, HELLO, EarlierWork(overtaken_id="t1")), JobError, "'t1' can't be retried")
