"""A caller does one thing with a callee, and both note what they observe.

A placement is AutoGen's runtime, one of ours, or two of ours with the callee in the second. Time is virtual.
"""

import asyncio
import contextlib
from collections.abc import Callable
from contextvars import ContextVar, copy_context
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from autogen_core import (
    AgentId,
    CancellationToken,
    DefaultTopicId,
    MessageContext,
    RoutedAgent,
    SingleThreadedAgentRuntime,
    TopicId,
    TypeSubscription,
    message_handler,
)

from tests.differential.harness import warnings_logged
from tests.differential.location.frameworks import FRAMEWORKS, build
from tests.support.clusters import within
from tests.twins.records import MemoryRecordStore, RecordData
from tests.unit.runtime.wired import wired_cluster
from zmqagents import call_timeout, current_user, send_part, step, wait_for_signal
from zmqagents.conversations import Conversation, ask, current_context, current_turn, host, tool_call_key
from zmqagents.runtime.context import User, acting_as

PLACEMENTS = "autogen", "one", "two"
GRACE_S = 2  # the handlers' times are noted in whole seconds
WORK_S = 9
OPENTELEMETRY = "current_context"  # which crosses processes; tests/conformance compares the spans

tenant = ContextVar("tenant", default=None)


class Scenario(NamedTuple):
    caller: str
    callee: str
    act: str

    def __str__(self):
        return "-".join(self).replace(" ", "_")

    @property
    def framework(self):
        """That of the caller. The callee uses the same one, which gives them the most to share."""
        return next((name for name in FRAMEWORKS if name in self.caller.split()), "agentchat")

    @property
    def placements(self):
        """Jobs, conversations, deadlines, users and streams exist only on our runtime."""
        if self.is_in_turn or not {"job", "step", "hosted", "deadline", "user", "stream"}.isdisjoint(self):
            return PLACEMENTS[1:]
        return PLACEMENTS

    @property
    def is_in_turn(self):
        return self.caller.startswith(("streamed", "submitted"))

    @property
    def exists(self):
        """A conversation takes no token, and only a Core agent streams plain parts."""
        if self.act == "metadata":
            return self.caller in ("script", "handler") and self.callee != "hosted"
        if self.act == "ask":
            return self.is_in_turn
        if self.act == "stream":
            return self.callee == "core"
        return self.callee != "hosted" or "token" not in self.act


@dataclass
class Order:
    number: int = 0


class OutOfStockError(Exception):
    pass


class Scene:
    def __init__(self, scenario, near, far):
        self.scenario = scenario
        self.near = near
        self.far = far
        self.seen = {}
        self.order = Order()
        self.begun = asyncio.Event()

    async def act(self, sender):
        """Run the scenario's act. ``sender`` is a runtime or an agent."""
        tenant.set("acme")
        try:
            self.seen["result"] = await ACTS[self.scenario.act].caller(self, partial(self.send, sender))
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - it is compared
            self.seen["exception"] = type(error).__name__
            self.seen["exception text"] = "sold out" in str(error)
        return "done"

    async def send(self, sender, order=None, **options):
        order = order or self.order
        if self.scenario.callee == "core":
            return await sender.send_message(order, AgentId("callee", "shared"), **options)
        if self.scenario.callee == "subscriber":
            return await sender.publish_message(order, TopicId("orders", "shared"), **options)
        response = await Conversation(self.near, "callee", "shared").send(str(order.number))
        self.seen["callee's usage"] = response.usage
        return response.text

    async def serve(self, order=None, ctx=None):
        """Run the callee's part. A hosted callee has neither argument."""
        self.begun.set()
        self.seen["callee has run"] = True
        return await ACTS[self.scenario.act].callee(self, order, ctx)


async def observe(scenario, placement):
    """Return the observations of a scenario, by name."""
    async with contextlib.AsyncExitStack() as stack:
        log = stack.enter_context(warnings_logged())
        if placement == "autogen":
            near = far = SingleThreadedAgentRuntime()
            near.start()
            stack.push_async_callback(near.close)
        else:
            cluster = await stack.enter_async_context(wired_cluster())
            data = RecordData()
            start = partial(cluster.host, cancel_grace_s=GRACE_S, heartbeat_s=1, zmtp_heartbeat_s=1)
            near = far = await start(state=MemoryRecordStore(data))
            if placement == "two":
                far = await start(state=MemoryRecordStore(data))
        scene = Scene(scenario, near, far)
        await add_callee(scene)
        if placement == "two":
            await within(near.wait_for_agents("callee", 1))
        await within(asyncio.create_task(CALLERS[scenario.caller](scene)))
        await asyncio.sleep(WORK_S + 1)
        if scenario.callee == "hosted" and scenario.act == "answer":
            scene.seen["callee's history"] = await history_of(Conversation(near, "callee", "shared"))
        warnings = [line for line in log if line.name != "event-loop-blocked"]  # the watchdog's clock is real
        return scene.seen | {"warnings": [line for line in warnings if line.name != "ask-refused"]}


async def history_of(chat):
    return [repr(one) for entry in await chat.history() for one in entry.messages]


# -- callees -----------------------------------------------------------------------------------------------------------

CALLEES = "core", "subscriber", "hosted"


class Callee(RoutedAgent):
    def __init__(self, scene):
        super().__init__("Is called")
        self._scene = scene
        scene.seen["constructor's topic"] = DefaultTopicId().source
        scene.seen["constructor's variables"] = libraries_variables()

    @message_handler
    async def on_order(self, message: Order, ctx: MessageContext) -> str:
        return await self._scene.serve(message, ctx)


async def add_callee(scene):
    async def serve() -> str:
        """Serve the caller."""
        return await scene.serve()

    async def factory():
        callee = Callee(scene)
        await asyncio.sleep(0)
        scene.seen["async factory's topic"] = DefaultTopicId().source
        scene.seen["async factory's variables"] = libraries_variables()
        return callee

    if scene.scenario.callee == "hosted":
        await host(scene.far, lambda: build(scene.scenario.framework, serve, "private text")[0], name="callee")
    elif scene.scenario.callee == "core":
        await Callee.register(scene.far, "callee", partial(Callee, scene))
    else:
        await Callee.register(scene.far, "callee", factory)
        await scene.far.add_subscription(TypeSubscription("orders", "callee"))


def libraries_variables():
    """The names of the context variables that libraries have set. The default topic shows AutoGen's handler."""
    names = {variable.name for variable in copy_context()} - {"tenant", "decimal_context", OPENTELEMETRY}
    names.discard("_MESSAGE_HANDLER_CONTEXT")
    names.discard("_GENERIC_TYPES_CACHE")  # an old Pydantic sets it wherever a generic model is first used
    return sorted(name for name in names if not name.startswith("zmqagents"))


# -- callers -----------------------------------------------------------------------------------------------------------


class Caller(RoutedAgent):
    def __init__(self, work):
        super().__init__("Calls")
        self._work = work

    @message_handler
    async def on_order(self, message: Order, ctx: MessageContext) -> None:
        await self._work(self)


async def script(scene):
    await scene.act(scene.near)


async def handler(scene):
    await Caller.register(scene.near, "caller", lambda: Caller(scene.act))
    await scene.near.send_message(Order(), AgentId("caller", "ann"))


async def constructor(scene):
    tasks = []

    def factory():
        agent = Caller(lambda _: asyncio.sleep(0))
        tasks.append(asyncio.create_task(scene.act(agent)))
        return agent

    await Caller.register(scene.near, "caller", factory)
    await scene.near.send_message(Order(), AgentId("caller", "ann"))
    await tasks[0]


async def job(scene, *, in_step=False):
    """The job ends up suspended, which is when it is warned of its timers."""
    has_acted = asyncio.Event()

    async def work(agent):
        if in_step:
            await step("act", lambda: scene.act(agent))
        else:
            await scene.act(agent)
        has_acted.set()
        await wait_for_signal("never")

    await Caller.register(scene.near, "caller", lambda: Caller(work))
    submitted = await scene.near.submit(Order(), AgentId("caller", "ann"))
    await has_acted.wait()
    await asyncio.sleep(GRACE_S + 1)
    status = await submitted.status()
    scene.seen["job"] = status.state, status.warnings


def calling_agent(scene):
    async def delegate() -> str:
        """Use the other agent."""
        await scene.act(scene.near)
        await asyncio.sleep(1)  # so that a subscriber works while this turn runs
        if scene.scenario.act == "ask":
            scene.seen["ask has raised"] = False
            try:
                await ask("Go on?")
            except RuntimeError:
                scene.seen["ask has raised"] = True
        return "done"

    return build(scene.scenario.framework, delegate, "public text")


async def unhosted_tool(scene):
    _, run = calling_agent(scene)
    await run()


async def hosted_tool(scene, *, is_submitted=False):
    await host(scene.near, lambda: calling_agent(scene)[0], name="caller")
    chat = Conversation(scene.near, "caller", "ann")
    if is_submitted:
        turn = await chat.submit("Go")
        parts = [part.message async for part in turn.parts()]
        response = await turn.result()
    else:
        *parts, response = [part async for part in chat.stream("Go")]
    if response.requests:
        response = await chat.send(answers={response.requests[0].id: "Yes"})
    scene.seen["response"] = response.text
    if scene.scenario.act == "ask":  # which has taken one turn if ``ask`` has raised, and otherwise two
        return
    scene.seen["parts"] = list(map(repr, parts))
    scene.seen["usage"] = response.usage
    scene.seen["history"] = await history_of(chat)


CALLERS = {
    "script": script,
    "handler": handler,
    "constructor": constructor,
    "job": job,
    "step": partial(job, in_step=True),
    **{f"streamed {name} tool": hosted_tool for name in FRAMEWORKS},
    **{f"submitted {name} tool": partial(hosted_tool, is_submitted=True) for name in FRAMEWORKS},
    **{f"unhosted {name} tool": unhosted_tool for name in FRAMEWORKS},
}


# -- what the caller does, and what the callee does with it ------------------------------------------------------------


async def send_once(scene, send):
    return await send()


async def send_after_metadata(scene, send):
    await scene.near.agent_metadata(AgentId("callee", "shared"))  # which constructs it without a message
    return await send()


async def send_for_user(scene, send):
    with acting_as(User("ann")):
        return await send()


async def send_three(scene, send):
    return await asyncio.gather(*(send(Order(number)) for number in range(3)))


async def cancel_task(scene, send, **options):
    sending = asyncio.create_task(send(**options))
    await scene.begun.wait()
    sending.cancel()
    return await sending


async def cancel_task_with_token(scene, send):
    return await cancel_task(scene, send, cancellation_token=CancellationToken())


async def cancel_token(scene, send):
    token = CancellationToken()
    sending = asyncio.create_task(send(cancellation_token=token))
    await scene.begun.wait()
    token.cancel()
    return await sending


async def send_with_deadline(scene, send):
    with call_timeout(1):
        return await send()


async def leave_stream(scene, send):
    async with scene.near.stream(scene.order, AgentId("callee", "shared")) as parts:
        return await anext(aiter(parts))


async def stream_and_work(scene, order, ctx):
    await send_part("first part")
    return await work(scene, order, ctx)


async def answer(scene, order, ctx):
    """Note the context, and consult a private agent."""

    async def secret() -> str:
        """Look the customer up."""
        return "secret result"

    scene.seen["application's variable"] = tenant.get()
    scene.seen["libraries' variables"] = libraries_variables()
    scene.seen["default topic"] = DefaultTopicId().source
    scene.seen["turn"] = scene.seen["turn context"] = None
    scene.seen["has tool call key"] = False
    with contextlib.suppress(RuntimeError):
        scene.seen["turn"] = current_turn().agent
    with contextlib.suppress(RuntimeError):
        scene.seen["has tool call key"] = bool(tool_call_key())
    if current_context() is not None:
        scene.seen["turn context"] = current_context().identity.agent
    if ctx is not None:
        scene.seen["context"] = ctx.sender, ctx.topic_id, ctx.is_rpc, ctx.cancellation_token.is_cancelled()
        scene.seen["same object"] = order is scene.order
        await send_part("secret part")
    _, run = build(scene.scenario.framework, secret, "secret text")
    await run()
    return "declined"


async def run_paying_agent(scene, order, ctx):
    async def pay() -> str:
        """Pay the bill."""
        scene.seen["callee's payments"] = scene.seen.get("callee's payments", 0) + 1
        return "secret receipt"

    _, run = build(scene.scenario.framework, pay, "secret text")
    await run()
    return "paid"


async def name_user(scene, order, ctx):
    scene.seen["user"] = current_user()
    return "noted"


async def fail(scene, order, ctx, error_class=ValueError):
    raise error_class("sold out")


async def count(scene, order, ctx):
    number = current_context().input.text if order is None else order.number
    scene.seen.setdefault("order", []).append(number)
    return f"order {number}"


async def work(scene, order, ctx):
    """Ignore the token, and note after how many seconds it and the task are cancelled."""
    loop = asyncio.get_running_loop()
    began_s = loop.time()

    def note(name):
        scene.seen[name] = round(loop.time() - began_s)

    scene.seen |= {"token cancelled": None, "task cancelled": None}
    if ctx is not None:
        ctx.cancellation_token.add_callback(partial(note, "token cancelled"))
    try:
        await asyncio.sleep(WORK_S)
    except asyncio.CancelledError:
        note("task cancelled")
        raise
    return "finished"


class Act(NamedTuple):
    caller: Callable
    callee: Callable


ACTS = {
    "answer": Act(send_once, answer),
    "ask": Act(send_once, run_paying_agent),  # the caller's tool then asks, and gets an answer
    "metadata": Act(send_after_metadata, count),
    "user": Act(send_for_user, name_user),
    "raise": Act(send_once, fail),
    "raise own class": Act(send_once, partial(fail, error_class=OutOfStockError)),
    "order": Act(send_three, count),
    "sleep": Act(send_once, work),
    "stream": Act(leave_stream, stream_and_work),
    "deadline": Act(send_with_deadline, work),
    "cancel task": Act(cancel_task, work),
    "cancel task with token": Act(cancel_task_with_token, work),
    "cancel token": Act(cancel_token, work),
}
