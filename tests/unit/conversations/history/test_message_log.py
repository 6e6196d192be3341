"""How the parts of a turn become the messages of its history."""

import json

import pytest

from zmqagents.conversations.history.message_log import MAX_VALUE_CHARS, MessageLog, messages_of
from zmqagents.conversations.messages import CustomEvent, ReasoningDelta, TextDelta, TextEdit, ToolCall, ToolResult
from zmqagents.conversations.tool_errors import MASK, ToolErrors

STEP = ("model",)


def logged(*parts):
    """A string is a token. A part may come in a tuple with its step."""
    log = MessageLog()
    for given in parts:
        part, step = given if isinstance(given, tuple) else (given, ())
        log.add(TextDelta(part) if isinstance(part, str) else part, step)
    return log


def said(source, text):
    """The parts of one message of a source that marks the starts of its messages."""
    return TextDelta("", source), TextDelta(text, source)


def text(content, source=""):
    return {"kind": "text", "source": source, "text": content}


def final(log, **response):
    return messages_of(log.added_to(response))


def outline(log, **response):
    return [one.get("text") or (one.get("arguments"), one.get("result")) for one in final(log, **response)]


def dialogue(log, **response):
    return [(one.get("source", ""), one.get("text") or one["name"]) for one in final(log, **response)]


# -- texts -------------------------------------------------------------------------------------------------------------


def test_tokens_are_joined_until_a_tool_call_but_across_a_custom_event():
    log = logged("At ", CustomEvent(1), "once.", ToolCall("1", "pay", 7), "Done.")
    assert outline(log) == ["At once.", (7, None), "Done."]


def test_reasoning_is_a_message_of_its_own():
    messages = final(logged(ReasoningDelta("H"), ReasoningDelta("m"), "Yes"))
    assert messages == [{"kind": "reasoning", "text": "Hm"}, {"kind": "text", "text": "Yes"}]


def test_concurrent_speakers_are_not_mixed():
    log = logged(*said("pro", "Y"), *said("con", "N"), TextDelta("es", "pro"), TextDelta("o", "con"), *said("pro", "!"))
    assert dialogue(log) == [("pro", "Yes"), ("con", "No"), ("pro", "!")]


def test_concurrent_steps_are_not_mixed():
    assert outline(logged(("Y", ("a",)), ("N", ("b",)), ("es", ("a",)), ("o", ("b",)))) == ["Yes", "No"]


def test_surrogate_pair_in_two_tokens_becomes_one_character():
    assert outline(logged("\ud83d", "\ude00")) == ["😀"]


def test_edit_replaces_or_removes_the_latest_equal_text_of_its_source():
    parts = [*said("a", "Hi"), *said("a", "Hi"), *said("b", "Hi")]
    assert dialogue(logged(*parts, TextEdit("Bye", "a", old="Hi"))) == [("a", "Hi"), ("a", "Bye"), ("b", "Hi")]
    assert dialogue(logged(*parts, TextEdit(old="Hi"))) == [("a", "Hi"), ("a", "Hi")]


def test_failed_step_loses_its_text_but_not_its_tool_call():
    log = logged("Before", ("Broken", STEP), (ToolCall("1", "pay", 7), STEP), ("Half", STEP))
    log.withdraw_texts(STEP)
    log.add(TextDelta("Whole"), STEP)
    assert outline(log) == ["Before", (7, None), "Whole"]


def test_messages_of_a_step_include_its_inner_steps_and_can_be_restored():
    log, restored = logged("Outside", ("Own", STEP), ("Inner", (*STEP, "inner"))), MessageLog()
    restored.restore(log.within(STEP), STEP)
    assert outline(restored) == ["Own", "Inner"]


# -- tool calls --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("order", ["12", "21"])
def test_parallel_calls_of_one_tool_get_their_own_results(order):
    results = [ToolResult(number, "pay", f"paid {number}") for number in order]
    log = logged(ToolCall("1", "pay", 1), ToolCall("2", "pay", 2), *results)
    assert outline(log) == [(1, "paid 1"), (2, "paid 2")]


def test_concurrent_agents_whose_calls_have_one_id_get_their_own_results():
    calls = [ToolCall("1", "pay", source, source) for source in "ab"]
    log = logged(*calls, *(ToolResult("1", "pay", source.upper(), source=source) for source in "ba"))
    assert outline(log) == [("a", "A"), ("b", "B")]


def test_result_without_its_call_stays_and_a_call_without_a_result_says_so():
    messages = final(logged(ToolResult("1", "pay", 0), ToolCall("2", "mail", {})))
    assert [(one["name"], one.get("has_result"), one.get("result")) for one in messages] == [
        ("pay", True, 0),
        ("mail", None, None),
    ]


def test_edit_replaces_the_result_of_its_call_alone():
    parts = [part for one in "12" for part in (ToolCall(one, "find", one), ToolResult(one, "find", "bob@example.com"))]
    assert outline(logged(*parts, TextEdit("***", call_id="1"))) == [("1", "***"), ("2", "bob@example.com")]


def test_long_argument_is_abridged_and_the_others_stay():
    [call] = final(logged(ToolCall("1", "mail", {"to": "ann", "body": "x" * 5_000}), ToolResult("1", "mail", "sent")))
    body = "x" * MAX_VALUE_CHARS + "… [abridged from 5,000 characters]"
    assert (call["arguments"], call["abridged"]) == ({"to": "ann", "body": body}, True)


def abridged(value, log=None):
    """What the history has of this value, which is the same for an argument and a result."""
    log = log or MessageLog()
    log.add(ToolCall("1", "find", {"value": value}))
    log.add(ToolResult("1", "find", value))
    [call] = final(log)
    assert (call["arguments"], call["abridged"]) == ({"value": call["result"]}, True)
    assert len(json.dumps(call["result"], ensure_ascii=False)) <= MAX_VALUE_CHARS
    return call["result"]


def test_long_strings_are_shortened_before_a_list_loses_items():
    hits = [{"rank": rank, "text": "x" * 1_000} for rank in range(5)]
    assert abridged({"hits": hits}) == {"hits": [{**hit, "text": "x" * 772 + "…"} for hit in hits]}


def test_long_list_keeps_its_first_items_whole():
    rows = [{"url": f"https://shop.example/{number:0100}", "place": [1.5, 2.5]} for number in range(1_000)]
    assert abridged({"rows": rows, "total": 1_000}) == {"rows": rows[:25], "total": 1_000}


def test_object_keeps_its_keys_as_long_as_they_fit():
    few, many = ({f"{number:04}": "x" * 100 for number in range(count)} for count in (100, 5_000))
    assert abridged(few) == dict.fromkeys(few, "x" * 27 + "…")
    assert abridged({"users": many, "total": 5_000}) == {"users": dict(list(many.items())[:35]), "total": 5_000}
    assert abridged({"x" * 5_000: 1}) == {}


def test_deeply_nested_value_keeps_its_depth():
    value = json.loads("[" * 200 + json.dumps("x" * 5_000) + "]" * 200)
    assert json.dumps(abridged(value)).startswith("[" * 200 + '"xxx')


def test_error_of_another_tool_is_masked_before_the_cut_divides_it():
    errors, error = ToolErrors(), 'db-7 has refused "ann":' + " trace" * 100
    errors.add(error)
    assert abridged([f"It said: {error}"] * 500, MessageLog(errors))[0] == f"It said: {MASK}"


def test_text_of_json_stays_json():
    rows = [{"id": number, "text": "x" * 100} for number in range(1_000)]
    log = MessageLog(ToolErrors())
    for call_id, text in (("rows", json.dumps(rows)), ("other", "[" * 100_000)):
        log.add(ToolResult(call_id, "search", text))
    stored, other = (message["result"] for message in log.within())
    assert json.loads(stored) == abridged(rows) != rows
    assert other.endswith("[abridged from 100,000 characters]")
    expected = {("rows", "search"): f"{stored} [abridged]", ("other", "search"): other}
    assert log.results(list(expected)) == expected


def test_model_is_told_that_a_list_is_abridged():
    short, long = ("1", "find"), ("2", "find")
    results = logged(ToolResult("1", "find", [1]), ToolResult("2", "find", [1] * 5_000)).results([short, long])
    assert (results[short], results[long][-16:]) == ([1], "1, 1] [abridged]")


# -- the response ------------------------------------------------------------------------------------------------------


def test_turn_that_has_said_only_its_response_stores_no_messages():
    assert logged("Hel", "lo").added_to({"text": "Hello"}) == {"text": "Hello"}


def test_response_is_stored_once():
    stored = logged(*said("a", "Hi"), *said("b", "Bye")).added_to({"text": "Bye"})
    assert stored["messages"] == [text("Hi", "a"), {"kind": "text", "source": "b"}]


def test_response_replaces_the_last_text_of_the_agent_itself_but_follows_that_of_a_member():
    assert outline(logged("Draft"), text="Final") == ["Final"]
    assert outline(logged(*said("member", "Draft")), text="Final") == ["Draft", "Final"]


def test_response_that_joins_the_texts_is_not_repeated_but_an_anagram_is_a_message():
    parts = [*said("a", "1"), *said("b", "2")]
    assert outline(logged(*parts), text="1\n\n2") == ["1", "2"]
    assert outline(logged(*parts), text="21") == ["1", "2", "21"]


def test_turn_that_asks_keeps_the_text_before_its_question():
    log = logged(*said("model", "One moment."), ToolCall("1", "hand_off", {}), ToolResult("1", "hand_off", "Moved"))
    assert outline(log, text="Moved", requests=[{"id": "q"}]) == ["One moment.", ({}, "Moved")]
    assert outline(logged("One moment."), requests=[{"id": "q"}]) == ["One moment."]


# -- reconciling -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("keeps_others", "others"), [(False, []), (True, [("router", "{}")])])
def test_accepted_texts_keep_their_speakers_and_all_tool_calls_stay(keeps_others, others):
    log = logged(*said("router", "{}"), ToolCall("1", "pay"), ToolResult("1", "pay"), *said("clerk", "Paid."))
    log.reconcile([text("Paid.")], keeps_others=keeps_others)
    assert dialogue(log) == [*others, ("", "pay"), ("clerk", "Paid.")]


def test_unstreamed_text_is_placed_before_the_tool_call_that_follows_it():
    log = logged(ToolCall("1", "pay", 7), ToolResult("1", "pay", "paid"))
    log.reconcile([text("At once."), {"kind": "tool", "id": "1"}, text("Done.")], keeps_others=False)
    assert outline(log) == ["At once.", (7, "paid"), "Done."]


def test_later_echo_of_an_accepted_text_takes_neither_its_place_nor_its_speaker():
    log = logged(*said("a", "Yes"), *said("b", "Bye"), *said("grader", "Yes"))
    log.reconcile([text("Yes"), text("Bye")], keeps_others=False)
    assert dialogue(log) == [("a", "Yes"), ("b", "Bye")]


def test_internal_text_becomes_public_if_it_is_accepted_and_is_dropped_otherwise():
    log = logged(TextEdit("Note", "a", is_internal=True), TextEdit("Hello", "b", is_internal=True))
    log.reconcile([text("Hello")], keeps_others=True)
    assert final(log) == [text("Hello", "b")]
