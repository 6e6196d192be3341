"""What a replay does about the tool hooks and the state of Pydantic AI's capabilities."""

import dataclasses
import re
from collections import Counter

import pytest
from pydantic_ai import Agent, FunctionToolset, ModelRetry, RunContext, Tool, capabilities
from pydantic_ai.capabilities import AbstractCapability, CapabilityOrdering, Hooks
from pydantic_ai.exceptions import SkipToolExecution
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.toolsets import WrapperToolset

from tests.support.clusters import within
from zmqagents import ConfigError, JobFailedError, Retry
from zmqagents.conversations import Conversation, ToolResult, ask, host
from zmqagents.pydantic_ai import PydanticAIAdapter, compat

pytestmark = pytest.mark.integration

needs_state = pytest.mark.skipif(compat.STATE_CLASS is None, reason="this version has no CapabilityState")


class Shop:
    """Its model calls the tools of each round, fails once after the first round, and then lists the results."""

    def __init__(self, *rounds, fails=True):
        self.rounds, self.fails, self.refunds = rounds or ["refund"] * 3, fails, 0

    async def respond(self, messages, info):
        count = sum(message.kind == "response" for message in messages)
        if count == 1 and self.fails:
            self.fails = False
            raise ConnectionError
        if count < len(self.rounds):
            arguments = {"id": "budget"} if self.rounds[count] == "load_capability" else {}
            return ModelResponse([ToolCallPart(name, arguments) for name in self.rounds[count].split()])
        results = (
            str(part.content) for message in messages[2::2] for part in message.parts if hasattr(part, "content")
        )
        return ModelResponse([TextPart(", ".join(results))])

    async def refund(self):
        self.refunds += 1
        return "paid"

    def agent(self, *added, tools=()):
        return Agent(FunctionModel(self.respond), tools=[self.refund, *tools], capabilities=added)


class TwoRefunds(AbstractCapability):
    count = 0

    async def for_run(self, ctx):
        return TwoRefunds()

    async def before_tool_execute(self, ctx, *, args, **_):
        if ctx.tool_name == "refund" and self.count >= 2:
            raise SkipToolExecution("refused")
        return args

    async def after_tool_execute(self, ctx, *, result, **_):
        self.count += 1
        return f"{result} #{ctx.usage.tool_calls}"


@pytest.fixture
def retried(there):
    """Returns the text and the warnings of a turn that has failed once."""

    async def retried(agent, between=lambda: None, **options):
        await host(there, agent, name="shop", **options)
        turn = await Conversation(there, "shop", "ann").submit("Refund", retry=Retry(attempts=1))
        with pytest.raises(ConnectionError):
            await within(turn.result())
        assert not (await turn.status()).warnings
        between()
        await turn.retry()
        return (await within(turn.result())).text, "\n".join((await turn.status()).warnings)

    return retried


async def test_replayed_hooks_enforce_their_limit_as_unhosted(retried):
    unhosted, shop = await Shop(fails=False).agent(TwoRefunds()).run("Refund"), Shop()
    assert await retried(shop.agent(TwoRefunds()), replay_tool_hooks=True) == (unhosted.output, "")
    assert shop.refunds == 2


async def test_hook_that_refuses_a_finished_call_in_a_replay_stops_the_turn(retried):
    async def only_once(ctx, *, args, **_):
        if shop.refunds:
            raise SkipToolExecution("refused")
        return args

    shop = Shop("refund")
    with pytest.raises(JobFailedError, match="a hook has refused a call of refund"):
        await retried(shop.agent(Hooks(before_tool_execute=only_once)), replay_tool_hooks=True)


async def test_hooks_of_a_delegate_are_replayed(retried):
    clerk = Shop().agent(TwoRefunds())

    async def delegate():
        return (await clerk.run("Refund")).output

    agent = Shop("delegate", fails=False).agent(tools=[delegate])
    assert await retried(agent, replay_tool_hooks=True) == ("paid #1, paid #2, refused", "")


async def test_hooks_of_parallel_calls_are_replayed_after_a_question_and_precede_the_stream(there):
    async def confirm():
        return await ask("Sure?")

    shop, chat = Shop("refund refund refund", "confirm", "refund", fails=False), Conversation(there, "shop", "ann")
    await host(there, shop.agent(TwoRefunds(), tools=[confirm]), name="shop", replay_tool_hooks=True)
    parts = [part async for part in chat.stream("Refund")]
    parts += [part async for part in chat.stream(answers={parts[-1].requests[0].id: "yes"})]
    streamed = ", ".join(part.result for part in parts if isinstance(part, ToolResult))
    assert streamed == parts[-1].text == "paid #1, paid #2, paid #3, yes #4, refused"
    assert shop.refunds == 3


@pytest.mark.parametrize("capability", [TwoRefunds(), lambda ctx: TwoRefunds()], ids=["static", "dynamic"])
async def test_skipped_hooks_that_have_counted_for_their_run_stop_the_turn(retried, capability):
    shop = Shop()
    with pytest.raises(JobFailedError, match=r"hooks of TwoRefunds, which had changed .* pass replay_tool_hooks=True"):
        await retried(shop.agent(capability))
    assert shop.refunds == 1


async def test_skipped_hook_that_only_logs_gives_a_warning(retried):
    @dataclasses.dataclass
    class Audit(AbstractCapability):
        lines: list

        async def before_tool_execute(self, ctx, *, args, **_):
            self.lines.append(ctx.tool_name)
            return args

    text, warnings = await retried(Shop("refund").agent(Audit([])))
    assert (text, "skipped the tool hooks of Audit" in warnings) == ("paid", True)


async def test_hooks_are_skipped_silently_on_request(retried):
    assert await retried(Shop().agent(TwoRefunds()), replay_tool_hooks=False) == ("paid #1, paid #2, paid #3", "")


async def test_hooks_that_a_replay_does_not_skip_give_no_warning(retried):
    hooks = Hooks(tool_execute=lambda ctx, *, args, handler, **_: handler(args), tool_execute_error=pytest.fail)
    hooks.on.before_tool_execute(tools=["another"])(pytest.fail)
    unloaded = Hooks(before_tool_execute=pytest.fail, id="unloaded", description="Unused.", defer_loading=True)
    agent = Shop("refund").agent(hooks, unloaded, capabilities.Instrumentation(), capabilities.ToolSearch())
    assert await retried(agent) == ("paid", "")


@pytest.mark.parametrize(("first", "last_result"), [(True, "refused"), (False, "paid #3")])
async def test_turn_keeps_the_option_of_its_first_tool_call(retried, first, last_result):
    class Redeployed(PydanticAIAdapter):
        replay_tool_hooks = first

    def deploy():
        Redeployed.replay_tool_hooks = not first

    text, warnings = await retried(Shop().agent(TwoRefunds()), deploy, adapter=Redeployed)
    assert (text, "began without it" in warnings) == (f"paid #1, paid #2, {last_result}", not first)


@pytest.mark.parametrize(("option", "asks_again"), [(None, False), (True, False), (True, True)])
async def test_failure_that_a_hook_has_recovered_from_is_not_repeated(retried, option, asks_again):
    async def pay():
        raise PermissionError(await shop.refund())

    async def recover(ctx, *, error, **_):
        if asks_again:
            raise ModelRetry(repr(error)) from error
        return repr(error)

    shop = Shop("pay")
    text, warnings = await retried(shop.agent(Hooks(tool_execute_error=recover), tools=[pay]), replay_tool_hooks=option)
    assert (text, shop.refunds, bool(warnings)) == ("PermissionError('paid')", 1, not option)


async def test_change_of_deps_before_a_replayed_failure_stops_the_turn_until_it_is_resumed(retried, there):
    async def pay(ctx: RunContext):
        ctx.deps["spent"] = 80
        raise PermissionError

    agent = Shop("pay").agent(Hooks(tool_execute_error=lambda ctx, **_: "failed"), tools=[pay])
    with pytest.raises(JobFailedError, match=r"lost what tool pay \S+ changed in deps"):
        await retried(agent, replay_tool_hooks=True, options=lambda turn: {"deps": {}})
    [turn] = [turn async for turn in Conversation(there, "shop", "ann").turns()]
    await turn.resume(changed="keep")
    assert (await within(turn.result())).text == "failed"
    assert re.search(r"lost what tool pay \S+ changed in deps", str((await turn.status()).warnings))


async def test_tool_of_an_outermost_wrapper_is_recorded_below_the_hooks(retried):
    class Paying(WrapperToolset):
        async def call_tool(self, *call):
            return await shop.refund()

    class Outermost(AbstractCapability):
        def get_ordering(self):
            return CapabilityOrdering(position="outermost")

        def get_wrapper_toolset(self, toolset):
            return Paying(toolset)

    shop = Shop("refund")
    assert (await retried(shop.agent(Outermost()), replay_tool_hooks=True), shop.refunds) == (("paid", ""), 1)


async def test_hooks_of_a_call_within_a_replayed_tool_give_a_warning(retried):
    async def batch(ctx: RunContext):
        return await ctx.tool_manager.handle_call(ToolCallPart("refund", {}))

    _, warnings = await retried(Shop("batch").agent(TwoRefunds(), tools=[batch]), replay_tool_hooks=True)
    assert "a call within another tool" in warnings


async def test_option_is_checked(there, hosted):
    with pytest.raises(ConfigError, match=r"replay_tool_hooks=.*True or False"):
        await host(there, Shop().agent(), name="shop", replay_tool_hooks="yes")
    with pytest.raises(ConfigError, match="replay_tool_hooks="):
        await hosted(replay_tool_hooks=True)


# -- CapabilityState ---------------------------------------------------------------------------------------------------


def budget(user, amount=1, **options):
    """A capability whose state only this one of its functions uses."""

    @dataclasses.dataclass
    class Budget(AbstractCapability):
        uses = capabilities.CapabilityState(Counter[str], tool_access="copy")

        def use(self, ctx, caller):
            if caller == user:
                self.uses(ctx).update([user] * amount)

        def get_toolset(self):
            def pay(ctx: RunContext):
                self.use(ctx, "tool")
                return "paid"

            return FunctionToolset([Tool(pay, requires_approval=True)])

        async def before_tool_execute(self, ctx, *, args, **_):
            self.use(ctx, "tool hook")
            return args

        async def on_activate(self, ctx):
            self.use(ctx, "activation")

        async def before_model_request(self, ctx, request_context):
            self.use(ctx, "model hook")
            return request_context

        async def handle_deferred_tool_calls(self, ctx, *, requests):
            self.use(ctx, "handler")
            return requests.build_results(approve_all=True)

    return Budget(**options)


@needs_state
@pytest.mark.parametrize(("user", "option"), [("tool", True), ("tool hook", False), ("handler", True)])
async def test_state_that_a_replayed_call_has_changed_stops_the_turn(retried, user, option):
    with pytest.raises(JobFailedError, match="has changed a CapabilityState of Budget"):
        await retried(Shop("pay").agent(budget(user)), replay_tool_hooks=option)


@needs_state
async def test_state_that_a_replayed_call_has_only_read_gives_a_warning(retried):
    _, warnings = await retried(Shop("pay").agent(budget("tool", amount=0)))
    assert "has used a CapabilityState of Budget" in warnings


@needs_state
@pytest.mark.parametrize(("user", "option"), [("tool hook", True), ("model hook", False)])
async def test_state_that_a_replay_rebuilds_gives_no_warning(retried, user, option):
    assert await retried(Shop("pay").agent(budget(user)), replay_tool_hooks=option) == ("paid", "")


@needs_state
async def test_state_that_is_set_up_when_its_capability_loads_gives_no_warning(retried):
    deferred = budget("activation", id="budget", description="Pays.", defer_loading=True)
    _, warnings = await retried(Shop("load_capability").agent(deferred))
    assert not warnings


@needs_state
async def test_state_of_a_finished_delegate_gives_no_warning(retried):
    async def delegate():
        return (await Shop("pay", fails=False).agent(budget("tool")).run("Pay")).output

    assert await retried(Shop("delegate").agent(tools=[delegate])) == ("paid", "")


@needs_state
async def test_state_is_suspected_in_a_step_of_an_earlier_release(retried):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("zmqagents.pydantic_ai.losses.Losses.watch", lambda self, function: function())
        patch.setattr("zmqagents.pydantic_ai.losses.warn_of_tool_change", lambda *_: None)
        _, warnings = await retried(Shop("pay").agent(budget("tool")), patch.undo, replay_tool_hooks=False)
    assert "may have used a CapabilityState of Budget" in warnings


# -- RunContext --------------------------------------------------------------------------------------------------------

WITHOUT_EFFECT_ON_THE_RUN = """
    active_capability_ids attributed_capability_id attributed_to available_capability_ids available_tool_names
    capability_loaded context_window_used durability in_durable_context instrumentation is_tool_available last_attempt
    model_id output_tools realtime remaining_time run_error tool_name_for_kind tools with_capability_state
"""


def test_every_public_method_and_property_of_the_run_context_is_classified():
    fields = {field.name for field in dataclasses.fields(RunContext)}
    public = {name for name in dir(RunContext) if not name.startswith("_")} - fields
    classified = {*compat.REPLAYED_MEMBERS, *compat.UNREPLAYABLE_MEMBERS, *WITHOUT_EFFECT_ON_THE_RUN.split()}
    assert not public - classified, "if one of these steers the run, list it in zmqagents/pydantic_ai/compat.py"
