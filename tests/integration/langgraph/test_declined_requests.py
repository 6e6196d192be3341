"""A request is declined, but meanwhile the condition under which the code asks has changed."""

from functools import partial

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_core.messages import AIMessage
from langgraph.graph import MessagesState
from langgraph.types import interrupt
from pydantic_ai import Agent
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from tests.integration.langgraph.graphs import Model, chain, retried
from tests.support.clusters import within
from zmqagents import InvalidAnswerError
from zmqagents.conversations import ask

pytestmark = pytest.mark.integration


class Shop:
    """Refunds above the limit need an approval."""

    def __init__(self):
        self.limit = 50
        self.paid = []
        self.failing = set()

    def fail_once(self, where):
        if where in self.failing:
            self.failing.remove(where)
            raise ConnectionError(where)

    def refund(self, amount: int):
        """Refunds."""
        self.paid.append(amount)
        return "paid"

    def agent(self, *amounts, mode="batched"):
        shop = self

        class Clerk(Model):
            def _generate(self, messages, *args, **options):
                ids = (f"{len(messages)}.{number}" for number in range(len(amounts)))
                calls = [{"id": next(ids), "name": "refund", "args": {"amount": amount}} for amount in amounts]
                if messages[-1].type == "human":
                    return Model(responses=[AIMessage("", tool_calls=calls)])._generate(messages)
                shop.fail_once("model")
                results = sorted(messages[-len(amounts) :], key=lambda one: one.tool_call_id)
                return Model(responses=[AIMessage(" ".join(one.status for one in results))])._generate(messages)

        review = {
            "allowed_decisions": ["approve", "edit", "reject"],
            "when": lambda request: request.tool_call["args"]["amount"] > self.limit,
        }
        options = {} if mode == "batched" else {"interrupt_mode": mode}
        middleware = HumanInTheLoopMiddleware({"refund": review}, **options)
        return create_agent(Clerk(responses=[]), [self.refund], middleware=[middleware])


@pytest.fixture
def shop():
    return Shop()


async def decided(chat, approved=()):
    """Decides requests until none is left. Returns the last text, and the warnings of all turns."""
    warnings = []
    while requests := await chat.pending():
        turn = await chat.answer({one.id: one.arguments in [{"amount": n} for n in approved] for one in requests})
        response = await within(turn.result())
        warnings += (await turn.status()).warnings
    return response.text, " ".join(warnings)


@pytest.mark.parametrize("mode", ["batched", "per_call"])
@pytest.mark.parametrize(("amounts", "approved"), [([80], []), ([80, 500], []), ([80, 500], [500]), ([80, 90], [90])])
@pytest.mark.parametrize("limit", [50, 100])
async def test_rejected_call_does_not_run_whether_or_not_it_is_still_reviewed(
    hosted, shop, mode, amounts, approved, limit
):
    chat = await hosted(shop.agent(*amounts, mode=mode))
    await chat.send("Refund.")
    shop.limit = limit
    text, warnings = await decided(chat, approved)
    assert shop.paid == approved
    assert text == " ".join("success" if amount in approved else "error" for amount in amounts)
    assert ("no longer reviewed" in warnings) if limit == 100 else not warnings


@pytest.mark.parametrize("mode", ["batched", "per_call"])
async def test_one_of_two_equal_calls_can_be_approved(hosted, shop, mode):
    chat = await hosted(shop.agent(80, 80, mode=mode))
    first, second = (await chat.send("Refund.")).requests
    await chat.send(answers={first.id: True, second.id: False})
    assert shop.paid == [80]


@pytest.mark.parametrize("mode", ["batched", "per_call"])
@pytest.mark.parametrize(("limit", "paid"), [(50, [5]), (100, [])])
async def test_edited_call_never_runs_with_its_first_arguments(hosted, shop, mode, limit, paid):
    chat = await hosted(shop.agent(80, mode=mode))
    [request] = (await chat.send("Refund.")).requests
    shop.limit = limit
    await chat.send(answers={request.id: {"approved": True, "arguments": {"amount": 5}}})
    assert shop.paid == paid


async def test_rejection_ends_with_its_exchange(hosted, shop):
    chat = await hosted(shop.agent(80))
    await chat.send("Refund.")
    shop.limit = 100
    await decided(chat)
    await chat.send("Refund it after all.")
    assert shop.paid == [80]


async def test_rejection_by_a_subagents_reviewer_survives_a_retry(hosted, shop):
    clerk = shop.agent(80)
    clerk.nodes["tools"].bound._wrap_tool_call = lambda request, run: shop.fail_once("tools") or run(request)
    clerk.nodes["tools"].bound._handle_tool_errors = False
    chat = await hosted(chain(MessagesState, desk=lambda state: clerk.invoke(state)))  # noqa: PLW0108 - a sync subgraph
    [request] = (await chat.send("Refund.")).requests
    shop.limit, shop.failing = 100, {"tools"}
    assert (await retried(chat, answers={request.id: False})).text == "error"
    assert shop.paid == []


def asking_agent(shop, way):
    async def refund() -> str:
        if shop.limit < 80:
            question = f"Exceed the limit of {shop.limit}?"
            approval = partial(ask, question, kind="approval", rerun_declined=True)
            if not (interrupt(question) if way == "interrupt" else await approval()):
                return "declined"
        return shop.refund(80)

    def model(messages, _):
        if len(messages) == 1:
            return ModelResponse([ToolCallPart("refund")])
        shop.fail_once("model")
        return ModelResponse([TextPart("Done.")])

    async def node(_):
        return {"messages": [AIMessage(await refund())]}

    if way == "ask in a tool":
        return Agent(FunctionModel(model), tools=[refund])
    return chain(MessagesState, pay=node, respond=lambda _: shop.fail_once("model"))


WAYS = ["interrupt", "ask in a node", "ask in a tool"]


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("limit", [50, 60, 100], ids=["same question", "another question", "no question"])
async def test_code_that_skips_a_declined_question_gets_a_warning(hosted, shop, way, limit):
    chat = await hosted(asking_agent(shop, way), stream=False)
    await chat.send("Refund.")
    shop.limit = limit
    _, warnings = await decided(chat)
    assert ("was declined, but its code no longer asks" in warnings) if shop.paid else not warnings
    assert shop.paid == ([80] if limit == 100 else [])


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("is_job", [False, True], ids=["call", "job"])
async def test_refusal_that_a_failed_attempt_has_read_gives_no_warning(hosted, shop, way, is_job, caplog):
    chat = await hosted(asking_agent(shop, way), stream=False)
    [request] = (await chat.send("Refund.")).requests
    shop.failing = {"model"}
    if is_job:
        await retried(chat, answers={request.id: False})
    else:
        with pytest.raises(ConnectionError):
            await chat.send(answers={request.id: False})
        await decided(chat)
    assert shop.paid == []
    assert "was declined" not in caplog.text


async def test_refusal_of_another_answer_names_the_edited_arguments(hosted, shop):
    chat = await hosted(shop.agent(80))
    [request] = (await chat.send("Refund.")).requests
    shop.failing = {"model"}
    with pytest.raises(ConnectionError):
        await chat.send(answers={request.id: {"approved": True, "arguments": {"amount": 5}}})
    with pytest.raises(InvalidAnswerError, match=r"with the arguments .*\{'amount': 5\}"):
        await chat.send(answers={request.id: True})
    assert shop.paid == [5]
