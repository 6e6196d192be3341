"""What travels with a turn beside its text: streaming, options, context, decisions, usage and sources."""

from dataclasses import dataclass

import pytest
from autogen_core import AgentId

from tests.integration.conversations.plain import KeepingAdapter, PlainAdapter, PlainAgent
from zmqagents import ConfigError, InvalidAnswerError, JobConflictError, Retry
from zmqagents.conversations import (
    Conversation,
    CustomEvent,
    Decision,
    InputRequest,
    TextDelta,
    ToolCall,
    TurnResponse,
    Usage,
    ask,
    current_turn,
    host,
)
from zmqagents.runtime.telemetry.metrics import metrics_of

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("stream", [True, False])
async def test_only_turns_with_a_reader_stream(hosted, here, there, stream):
    async def respond(turn):
        return str(turn.is_streaming)

    remote = await hosted(respond, stream=stream)
    for ann in (remote, Conversation(there, "plain", "ann")):
        assert (await ann.send("a")).text == "False"
        assert [part.text async for part in ann.stream("a")] == [str(stream)]
        assert (await (await ann.submit("a")).result()).text == str(stream)
    assert await here.send_message("a", AgentId("plain", "ann")) == "False"


async def user_options(turn):
    return {"user": turn.identity.conversation}


@pytest.mark.parametrize("options", [user_options, lambda _: {"user": current_turn().conversation}])
async def test_options_are_computed_for_each_turn(hosted, options):
    async def respond(turn):
        return turn.options["user"]

    assert (await (await hosted(respond, options=options)).send("a")).text == "ann"


async def test_bad_options_are_refused(hosted, cluster):
    class Optionless(PlainAdapter):
        takes_options = False

    for arguments in ({"options": {"deps": 1}}, {"stream": "no"}, {"options": dict, "adapter": Optionless}):
        with pytest.raises(ConfigError, match=next(iter(arguments))):
            await host(cluster.make(), PlainAgent(), **{"adapter": PlainAdapter, **arguments})
    with pytest.raises(TypeError, match="has to return a dictionary"):
        await (await hosted(options=lambda _: None)).send("a")


async def test_context_lasts_through_retries_and_answers_but_no_longer(hosted, here):
    seen = []

    async def respond(turn):
        seen.append(dict(current_turn().context))
        if turn.input.text == "refund":
            await ask(str(1 / (len(seen) - 1) > 0))
        return "done"

    ann = await hosted(respond)
    turn = await ann.submit("refund", context={"locale": "de"}, turn_id="m1", retry=Retry(backoff_s=0.01))
    [request] = (await turn.result()).requests
    await ann.send(answers={request.id: 1})
    await ann.send("thanks")

    assert seen == [{"locale": "de"}] * 3 + [{}]
    assert "locale" not in repr(await here.agent_save_state(AgentId("plain", "ann")))
    assert (await ann.send("refund", context={"locale": "de"}, turn_id="m1")).requests == (request,)
    with pytest.raises(JobConflictError):
        await ann.send("refund", context={"locale": "fr"}, turn_id="m1")


@pytest.mark.parametrize(
    "arguments",
    [
        {"text": "a", "context": ["de"]},
        {"text": "a", "context": {"a": object()}},
        {"text": "a", "force": True},
        {"text": "a", "replaces": ""},
        {"text": "a", "replaces": "m1", "turn_id": "m1"},
        {"answers": {"1": True}, "context": {"a": 1}},
        {"answers": {"1": True}, "replaces": "m1"},
    ],
)
async def test_bad_context_and_replaces_are_refused_by_the_caller(cluster, arguments):
    with pytest.raises((TypeError, ValueError), match=r"context|force|replace"):
        await Conversation(cluster.make(), "plain", "ann").send(**arguments)


def asking(inputs):
    async def respond(turn):
        inputs.append(turn.input)
        requests = (InputRequest("pay", "approval", tool="pay", arguments={"amount": 9}), InputRequest("why"))
        return TurnResponse(requests=() if turn.input.answers else requests)

    return respond


async def test_reason_and_arguments_travel_beside_an_approval_and_a_question_is_left_alone(hosted):
    inputs = []
    ann = await hosted(asking(inputs), adapter=KeepingAdapter)
    approval, question = (await ann.send("go")).requests
    answer = {"approved": True, "reason": "Less", "arguments": {"amount": 5}}
    for _ in range(2):
        await (await ann.answer({approval.id: answer, question.id: answer}, turn_id="m2")).result()

    assert [(one.answers, one.decisions) for one in inputs[1:]] == [
        ({"pay": True, "why": answer}, {"pay": Decision("Less", {"amount": 5})})
    ]
    entry = (await ann.history())[2]
    assert (entry.answers[approval.id], entry.decisions) == (True, {approval.id: Decision("Less", {"amount": 5})})


async def test_invalid_decision_changes_nothing(hosted):
    inputs = []
    ann = await hosted(asking(inputs))
    approval, question = (await ann.send("go")).requests
    for answer, text in [
        ({"approved": True, "arguments": {"amount": 5}}, "can't be edited"),
        ({"approved": False, "arguments": {}}, "takes no arguments"),
        ({"approved": True, "arguments": [5]}, "an object"),
        ({"approved": True, "argument": {}}, "is an approval"),
        ({"approved": "no"}, "is an approval"),
        ({"approved": False, "reason": 7}, "a string"),
    ]:
        for take_turn in (ann.send, ann.submit):
            with pytest.raises(InvalidAnswerError, match=text):
                await take_turn(answers={approval.id: answer, question.id: 1})

    assert (len(inputs), await ann.pending()) == (1, [approval, question])


async def test_ask_gets_a_bool_and_takes_no_arguments(hosted):
    async def respond(turn):
        return repr(await ask("Pay?", kind="approval", tool="pay"))

    ann = await hosted(respond, adapter=KeepingAdapter)
    [request] = (await ann.send("go")).requests

    with pytest.raises(InvalidAnswerError, match="can't be edited"):
        await ann.send(answers={request.id: {"approved": True, "arguments": {}}})
    assert (await ann.send(answers={request.id: {"approved": False, "reason": "No"}})).text == "False"


@dataclass
class Verdict:
    is_guilty: bool


async def test_usage_output_type_and_sources_reach_the_caller(hosted, there):
    async def respond(turn):
        turn.add_usage(Usage(10, 2))
        for part in (TextDelta("a", "judge"), ToolCall("1", "look", source="clerk"), CustomEvent({"at": 1}, "usher")):
            await turn.emit(part)
        return TurnResponse(output=Verdict(bool(1 / len(turn.input.text.strip()))))

    ann = await hosted(respond)
    *parts, response = [part async for part in ann.stream("a")]
    with pytest.raises(ZeroDivisionError):
        await ann.send(" ")

    assert [(part, part.source) for part in parts] == [
        (TextDelta("a"), "judge"),
        (ToolCall("1", "look"), "clerk"),
        (CustomEvent({"at": 1}), "usher"),
    ]
    for reported in (response, (await ann.history())[1]):
        assert (reported.usage, reported.output_type) == (Usage(10, 2), "Verdict")
    [tokens] = [metric for metric in metrics_of(await there.stats()) if metric.name == "zmqagents.tokens"]
    assert {attributes[1][1]: count for attributes, count in tokens.values.items()} == {"input": 20, "output": 4}
