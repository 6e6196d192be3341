"""Crash tests of hosted agents, and of the jobs in the manual and the examples."""

import asyncio
import re
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest
from autogen_core import AgentId

from examples.expense_approval import worker as expenses
from examples.expense_approval.messages import Expense
from tests.support.effort import soak
from tests.support.sampling import kill_points
from tests.support.timeouts import DEADLINE_S
from zmqagents import User
from zmqagents.conversations import Conversation, current_turn, host
from zmqagents.testing import crash_test, effect

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings(r"ignore:only (one|\d+ of \d+) run")]

DOCS = Path(__file__).parents[3] / "docs"
ANN = AgentId("app", "ann")
FRAMEWORKS = ["agentchat", "agent_framework", "langgraph", "openai_agents", "pydantic_ai"]


class PaymentService(BaseHTTPRequestHandler):
    def do_POST(self):
        effect("pay", key=self.headers["Idempotency-Key"])
        self.send_response_only(204)
        self.end_headers()


@pytest.fixture
def payments():
    with ThreadingHTTPServer(("127.0.0.1", 0), PaymentService) as server:
        thread = threading.Thread(target=server.serve_forever, args=[0.01])
        thread.start()
        url = f"http://127.0.0.1:{server.server_port}"
        with httpx.Client(base_url=url, trust_env=False, timeout=DEADLINE_S) as client:
            yield client
        server.shutdown()
        thread.join()


def clerk(framework, payments, *, has_key):
    """Return the setup of an agent whose blocking tool pays over HTTP after an approval."""
    if framework == "agent_framework":
        pytest.importorskip(framework)
    if framework == "openai_agents":
        pytest.importorskip("agents")
    build, _ = import_module(f"zmqagents.cli.checks.probes.{framework}").TURNS["approval"]

    def pay() -> str:
        """Pay for the order."""
        payments.post("/", headers={"Idempotency-Key": current_turn().idempotency_key} if has_key else {})
        return "paid"

    is_awaited = framework in ("agentchat", "openai_agents")  # by that agent's own tool
    tool = (lambda: asyncio.to_thread(pay)) if is_awaited else pay
    shop = SimpleNamespace(
        needs_approval=True, counts={"questions": 0}, plan=lambda: "pay", pay=tool, reply=lambda: "done"
    )
    return lambda runtime: host(runtime, lambda: build(shop), name="clerk", stream=False)


async def approved_payment(runtime, cluster, name="clerk", text="Pay."):
    chat = Conversation(runtime, name, "ann")
    [request] = (await (await chat.submit(text)).result()).requests
    await (await chat.answer({request.id: True})).result()
    return [entry.text for entry in await chat.history()]


@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_tool_with_a_key_pays_once(framework, payments, capsys):
    await crash_test(clerk(framework, payments, has_key=True), approved_payment, max_runs=kill_points(6))
    assert "effects: pay; conversations: history only" in capsys.readouterr().out


@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_tool_without_a_key_is_reported_with_its_line(framework, payments):
    with pytest.raises(AssertionError, match=r"(?s)'pay' happened twice.*_applications.py:\d+: payments.post"):
        await crash_test(clerk(framework, payments, has_key=False), approved_payment, only="kill@after-effect-1")


# -- the manual and the examples -----------------------------------------------------------------------------------


def printed(page, name, **fakes):
    """Return a class of the manual, with fakes in place of its module's variables."""
    blocks = re.findall(r"^```python\n(.*?)^```", (DOCS / page).read_text(), flags=re.DOTALL | re.MULTILINE)
    code = next(block for block in blocks if f"class {name}(" in block).replace("asyncio.run(main())", "")
    names = {"__name__": __name__}
    exec(compile(code, page, "exec", dont_inherit=True), names)
    names.update(fakes)
    return names[name]


def setup_of(**classes):
    async def setup(runtime):
        for name, cls in classes.items():
            await register(runtime, name, cls)

    def register(runtime, name, cls):
        return cls.register(runtime, name, lambda: cls(name))

    return setup


def job(message, expected, signal=None, user=None):
    async def scenario(runtime, cluster):
        handle = await runtime.submit(message, ANN, user=User("ann"))
        if signal:
            await cluster.advance(60)
            await handle.signal(signal, True, user=user)
        await cluster.advance(60)
        assert await handle.result() == expected

    return scenario


async def test_saga_of_the_manual_survives():
    async def call_service(action, key):
        if action == "ship":
            raise ConnectionError("no courier")
        effect(action, key=key)

    shop = printed("steps.md", "Shop", call_service=call_service)
    await crash_test(setup_of(app=shop), job("a teapot", "invoice 1 refunded", "packed"), max_runs=kill_points())


@pytest.mark.parametrize(
    ("page", "name", "scenario"),
    [
        ("steps.md", "Onboarding", job("ann@example.com", None)),
        ("steps.md", "Expenses", job(90, "paid 90 EUR", "approval")),
        ("jobs.md", "Editor", job("tea coffee", "All about tea All about coffee")),
        ("jobs.md", "Writer", job("Roses", None)),
    ],
)
async def test_job_of_the_manual_keeps_its_result(page, name, scenario):
    setup = setup_of(app=printed(page, name), researcher=printed("jobs.md", "Researcher"))
    await crash_test(setup, scenario, ignore=["no_effects"], max_runs=kill_points())


async def test_cancelled_job_of_the_manual_releases_its_seat():
    async def scenario(runtime, cluster):
        handle = await runtime.submit("7A", ANN)
        await cluster.advance(60)
        await handle.cancel()

    office = printed("steps.md", "BoxOffice", actions=SimpleNamespace(put=effect))
    await crash_test(
        setup_of(app=office),
        scenario,
        check=lambda one: [*one.effects] == ["reserved 7A", "released 7A"],
        max_runs=kill_points(),
    )


async def test_expense_example_pays_once(monkeypatch):
    monkeypatch.setattr(expenses, "pay", lambda expense, idempotency_key: effect("pay", expense, key=idempotency_key))
    paid = "within policy, approved, and paid to ann"
    scenario = job(Expense("a hotel", 90), paid, "decision", User("bob", groups={"managers"}))
    await crash_test(setup_of(app=expenses.Assistant), scenario, max_runs=kill_points())


@pytest.fixture
def chat_backend(monkeypatch):
    """The example's setup, with its scripted model behind an in-process transport."""
    from examples.chat_backend import agents, provider

    def model(**options):
        client = httpx.AsyncClient(transport=httpx.ASGITransport(provider.Provider(answer_s=0)), trust_env=False)
        return real_model(**options, base_url="http://model.invalid", http_client=client)

    def refund(order, *, idempotency_key):
        effect("refund", order, key=idempotency_key)
        return "Refunded."

    real_model = agents.OpenAIChatCompletionClient
    monkeypatch.setattr(agents, "OpenAIChatCompletionClient", model)
    monkeypatch.setattr(agents.payments, "refund", refund)
    return agents.setup


@pytest.mark.parametrize("only", ["kill@after-effect-1", *soak(None)])
async def test_chat_example_refunds_once(chat_backend, only, capsys):
    await crash_test(chat_backend, lambda *both: approved_payment(*both, "support", "Refund 1001."), only=only)
    assert "effects: refund" in capsys.readouterr().out


async def test_chat_example_writes_each_section_once(chat_backend):
    async def scenario(runtime, cluster):
        turn = await Conversation(runtime, "researcher", "ann").submit("tea", turn_id="t1")
        assert (await turn.result()).text.count("You wrote") == 4

    await crash_test(chat_backend, scenario, ignore=["no_effects"], max_runs=kill_points(2))
