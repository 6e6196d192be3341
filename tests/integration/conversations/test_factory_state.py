"""What a factory has created for a conversation stays with it, or the log says why not."""

import asyncio
import uuid
from contextlib import asynccontextmanager, suppress

import pytest
from autogen_core import AgentInstantiationContext

from tests.integration.conversations import shops
from tests.integration.conversations.conformance.script import Log, call, plan
from tests.integration.conversations.plain import PlainAdapter, PlainAgent
from tests.integration.conversations.shops import as_call, as_job
from tests.support.clusters import eventually, within
from zmqagents import Retry
from zmqagents.conversations import Conversation, ask, host
from zmqagents.runtime.activations import eviction

pytestmark = pytest.mark.integration

LOSS = "gets a new agent from its factory"
AGENTS = [*shops.FRAMEWORKS, shops.agentchat_team, shops.workflow]


@pytest.fixture(autouse=True)
def log(tmp_path, monkeypatch):
    monkeypatch.setattr(Log, "folder", tmp_path)
    return Log(tmp_path / "ann")


def cart_tools():
    cart = []

    async def add(item: str) -> str:
        """Adds an item."""
        cart.append(item)
        return f"<cart {' '.join(cart)}>"

    async def checkout() -> str:
        """Asks first."""
        return f"<ordered {' '.join(cart)}>" if await ask("Order?", kind="approval") else "<not ordered>"

    return [add, checkout]


def adding(item, **options):
    return plan(item, [call("add", item=item)], **options)


def once(response):
    """A workflow's model hears earlier messages twice, also unhosted: from the session and from its executor."""
    heard, _, results = response.text.partition(" <")
    return f"{' '.join(dict.fromkeys(heard.split()))} <{results}"


async def shop(runtime, build, **options):
    await host(runtime, lambda: build(cart_tools()), name="shop", **options)
    return Conversation(runtime, "shop", "ann")


@pytest.mark.parametrize("take", [as_call, as_job])
@pytest.mark.parametrize("build", AGENTS)
async def test_cart_survives_failures_an_approval_and_replaces_but_their_messages_do_not(there, build, take, caplog):
    chat = await shop(there, build, keep_failed=False)
    for item in ("tea", "jam"):  # before the first snapshot, and after it
        with pytest.raises(Exception, match="the model is down"):
            await within(take(chat, adding(item, fail=True)))
        await within(take(chat, plan(f"after_{item}")))

    [request] = (await within(take(chat, plan("buy", [call("add", item="egg")], [call("checkout")])))).requests
    ordered = await within(take(chat, answers={request.id: True}, turn_id="last"))
    replaced = await within(take(chat, adding("ham"), replaces="last", force=True))

    assert once(ordered) == "Heard after_tea after_jam buy <cart tea jam egg> <ordered tea jam egg>"
    assert once(replaced) == "Heard after_tea after_jam ham <cart tea jam egg ham>"
    assert LOSS not in caplog.text
    assert "a replay has changed" not in caplog.text


@pytest.mark.parametrize("build", AGENTS)
async def test_retry_and_a_turn_behind_it_find_each_change_once(there, build, log):
    chat = await shop(there, build)
    first = await chat.submit(adding("tea", fail=True), retry=Retry(attempts=1_000, backoff_s=0.05))
    second = await chat.submit(adding("jam"))
    await eventually(lambda: log.lines().count("model tea 1") > 1)
    log.add("repaired")

    assert (await within(first.result())).text == "Heard tea <cart tea>"
    assert once(await within(second.result())) == "Heard tea jam <cart tea jam>"


@pytest.mark.parametrize("build", AGENTS)
async def test_cart_survives_a_cancelled_turn(there, build, log):
    chat = await shop(there, build)
    turn = await chat.submit(adding("tea", hold=1))
    await eventually(lambda: "model tea 1" in log.lines())
    await within(turn.cancel(keep=False))

    assert (await within(as_job(chat, adding("jam")))).text == "Heard jam <cart tea jam>"


async def test_deleting_a_conversation_whose_only_turn_has_failed_drops_its_cart(there):
    chat = await shop(there, shops.pydantic_ai)
    with pytest.raises(Exception, match="the model is down"):
        await within(as_job(chat, adding("tea", fail=True)))
    await chat.delete()

    assert (await within(as_job(chat, adding("jam")))).text == "Heard jam <cart jam>"


async def test_cart_of_a_remote_agents_session_survives_a_failed_turn(there):
    remote = pytest.importorskip("zmqagents.agent_framework").RemoteAgent
    await shop(there, shops.workflow)
    agent = remote(there, "shop")
    session = agent.create_session()
    with pytest.raises(Exception, match="the model is down"):
        await within(agent.run(adding("tea", fail=True), session=session))

    assert (await within(agent.run(adding("jam"), session=session))).text == "Heard jam <cart tea jam>"


@pytest.mark.parametrize("take", [as_call, as_job])
async def test_tool_that_asks_counts_once_towards_its_limit(there, take):
    module = shops.scripted("agent_framework")

    def build(tools):
        return module.Agent(module.Client(), tools=[module.tool(one, max_invocations=1) for one in tools])

    chat = await shop(there, build)
    [request] = (await within(take(chat, plan("buy", [call("add", item="egg")], [call("checkout")])))).requests

    assert (await within(take(chat, answers={request.id: True}))).text == "Heard buy <cart egg> <ordered egg>"
    assert (await within(take(chat, adding("jam")))).text == "Heard buy jam"


async def test_executor_that_changes_an_attribute_before_it_asks_gets_a_warning(there, caplog):
    framework = pytest.importorskip("agent_framework")

    class Gate(framework.Executor):
        @framework.handler
        async def check(self, messages: list[framework.Message], context: framework.WorkflowContext) -> None:
            self.heard = messages[-1].text
            await ask("Sure?")

    chat = await shop(there, lambda _: framework.WorkflowBuilder(start_executor=Gate("gate")).build().as_agent())

    assert (await within(as_call(chat, "hi"))).requests
    assert "executor gate has changed 'heard'" in caplog.text


async def test_replay_that_changes_the_state_outside_steps_gets_a_warning(there, caplog):
    def build(tools):
        requests = []
        agent = shops.pydantic_ai(tools)

        @agent.instructions
        def count() -> str:
            requests.append(None)
            return ""

        return agent

    await shop(there, build)
    for user in ("ann", "bob"):
        chat = Conversation(there, "shop", user)
        [request] = (await within(as_call(chat, plan("buy", [call("checkout")])))).requests
        await within(as_call(chat, answers={request.id: True}))

    assert caplog.text.count("a replay has changed a list that count() uses again") == 2


# -- losses --------------------------------------------------------------------------------------------------------


async def test_workflow_whose_executor_retains_a_failed_turn_is_replaced_with_a_warning(there, caplog):
    framework = pytest.importorskip("agent_framework")

    class Notes(framework.Executor):
        notes = ()

        @framework.handler
        async def note(
            self, messages: list[framework.Message], context: framework.WorkflowContext[list[framework.Message]]
        ) -> None:
            self.notes += (messages[-1].text,)
            await context.send_message(messages)

        async def on_checkpoint_save(self):
            return {"notes": self.notes}

        async def on_checkpoint_restore(self, state):
            self.notes += state["notes"]

    def build(tools):
        notes, clerk = Notes("notes"), shops.agent_framework(tools)
        return framework.WorkflowBuilder(start_executor=notes).add_edge(notes, clerk).build().as_agent()

    chat = await shop(there, build, keep_failed=False)
    with pytest.raises(Exception, match="the model is down"):
        await within(as_job(chat, adding("tea", fail=True)))

    assert (await within(as_job(chat, adding("jam")))).text == "Heard jam <cart jam>"
    assert "on_checkpoint_restore" in caplog.text


async def test_adapter_that_does_not_recover_gets_a_new_agent_with_a_warning(hosted, caplog):
    def factory():
        heard = []

        async def respond(turn):
            heard.append(turn.input.text)
            return str(1 / int(heard[0]))

        return PlainAgent(respond)

    chat = await hosted(agent=factory)
    with pytest.raises(ZeroDivisionError):
        await within(as_job(chat, "0"))

    assert (await within(as_job(chat, "2"))).text == "0.5"
    assert caplog.text.count("Adapter.recover") == 1


def with_folder():
    folder = uuid.uuid4().hex

    async def where() -> str:
        """Names the folder."""
        return f"<{folder}>"

    return shops.pydantic_ai([where])


@pytest.mark.parametrize(
    ("factory", "options", "named"),
    [
        (with_folder, {}, "the variable 'folder' of where()"),
        (with_folder, {"idle_s": 0.01}, "the variable 'folder' of where()"),
        (lambda: shops.pydantic_ai([]), {}, "to bound memory"),
    ],
    ids=["bound", "idle_s", "nothing found"],
)
async def test_unloading_names_the_option(cluster, store, monkeypatch, caplog, *, factory, options, named):
    monkeypatch.setattr(eviction, "MAX_EVICTABLE", 2)
    monkeypatch.setattr(eviction, "MIN_IDLE_S", 0)
    monkeypatch.setattr(eviction, "SCAN_S", 0.01)
    there = await cluster.host(state=store)
    await host(there, factory, name="shop", **options)
    for user in "abcd":
        await within(as_call(Conversation(there, "shop", user), plan("hi")))

    await eventually(lambda: LOSS in caplog.text)
    assert named in caplog.text
    assert caplog.text.count("idle_s=math.inf") == 1


async def test_restart_names_what_is_lost(cluster, there, store, caplog):
    await within(as_job(await shop(there, shops.pydantic_ai), adding("tea")))
    await there.close()
    chat = await shop(await cluster.host(state=store), shops.pydantic_ai)

    assert (await within(as_job(chat, adding("jam")))).text == "Heard tea jam <cart jam>"
    assert "as after a restart" in caplog.text
    assert "a list that" in caplog.text


# -- kinds of factories --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("build", shops.FRAMEWORKS)
async def test_async_factory_creates_an_agent_for_each_conversation(there, build):
    created = []

    async def factory():
        await asyncio.sleep(0)
        with suppress(RuntimeError):  # `host` makes the first call
            created.append(AgentInstantiationContext.current_agent_id().key)
        return build(cart_tools())

    await host(there, factory, name="shop")
    ann, bob = Conversation(there, "shop", "ann"), Conversation(there, "shop", "bob")
    await within(as_call(ann, adding("tea")))

    assert (await within(as_job(bob, adding("jam")))).text == "Heard jam <cart jam>"
    assert (await within(as_job(ann, adding("egg")))).text == "Heard tea egg <cart tea egg>"
    assert created == ["bob"]


@asynccontextmanager
async def managed():
    yield PlainAgent()


@pytest.mark.parametrize(("factory", "way_out"), [(managed, "async with"), (lambda config: PlainAgent(), "options=")])
async def test_factory_of_another_kind_is_refused_with_a_way_out(there, factory, way_out):
    with pytest.raises(TypeError, match=way_out):
        await host(there, factory, adapter=PlainAdapter)
