"""Invalid arguments raise at once, with a suggested fix."""

from __future__ import annotations

import signal
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from autogen_core import AgentId, CancellationToken, DefaultInterventionHandler, TopicId, TypeSubscription

from tests.support.agents import Echo, agent
from tests.support.clusters import within
from tests.support.messages import Text
from tests.unit.runtime.wired import WiredCluster
from zmqagents import ZmqAgentRuntime

ECHO, TOPIC, HI = agent("echo"), TopicId("news", "here"), Text("hi")


@pytest.fixture
async def runtime(wired: WiredCluster) -> Any:
    """A started runtime with an echo agent; Any, so that it can be misused."""
    return await wired.host(Echo)


USES: dict[str, tuple[Callable[[Any], Awaitable[Any]], str]] = {
    "call, recipient": (lambda r: r.send_message(HI, "echo/default"), r"AgentId\(type, key\)"),
    "call, sender": (lambda r: r.send_message(HI, ECHO, sender="me"), r"sender='me': write AgentId\(type, key\)"),
    "call, token": (lambda r: r.send_message(HI, ECHO, cancellation_token=3), r"cancellation_token=3: write Canc"),
    "call, id": (lambda r: r.send_message(HI, ECHO, message_id=7), "message_id=7: write a string"),
    "call, timeout": (lambda r: r.send_message(HI, ECHO, timeout_s="3"), "timeout_s='3': write a number of seconds"),
    "event, topic": (lambda r: r.publish_message(HI, "news"), r"TopicId\(type, source\)"),
    "event, sender": (lambda r: r.publish_message(HI, TOPIC, sender="me"), "sender='me'"),
    "event, token": (
        lambda r: r.publish_message(HI, TOPIC, cancellation_token=CancellationToken),
        "cancellation_token",
    ),
    "event, id": (lambda r: r.publish_message(HI, TOPIC, message_id=7), "message_id=7"),
    "factory, type": (lambda r: r.register_factory(3, Echo), "type=3: write the name of an agent type"),
    "factory": (lambda r: r.register_factory("new", Echo()), "agent_factory=.*: write a function that returns"),
    "factory, class": (lambda r: r.register_factory("new", Echo, expected_class="Echo"), "expected_class='Echo'"),
    "instance": (
        lambda r: r.register_agent_instance(Echo, AgentId("one", "a")),
        r"agent_instance=.* such as Worker\(\)",
    ),
    "instance, id": (lambda r: r.register_agent_instance(Echo(), "one/a"), r"AgentId\(type, key\)"),
    "subscription": (lambda r: r.add_subscription("news"), "subscription='news': write one, such as TypeSubscription"),
    "unsubscribe": (
        lambda r: r.remove_subscription(TypeSubscription("news", "echo")),
        "id=.*: write the id of the subscr",
    ),
    "get": (lambda r: r.get(3), "type=3: write the name"),
    "get, key": (lambda r: r.get("echo", 3), "key=3: write a string"),
    "instance of": (lambda r: r.try_get_underlying_agent_instance(ECHO, "Echo"), "type='Echo': write the class"),
    "metadata": (lambda r: r.agent_metadata("echo/default"), r"AgentId\(type, key\)"),
    "load agent": (lambda r: r.agent_load_state(ECHO, None), r"state=None: write what agent_save_state\(\)"),
    "load all": (lambda r: r.load_state("abc"), r"state='abc': write what save_state\(\)"),
    "recipients": (lambda r: r.recipients("news"), r"TopicId\(type, source\)"),
    "wait, type": (lambda r: r.wait_for_agents(Echo), "type=.*: write the name"),
    "wait, count": (lambda r: r.wait_for_agents("echo", "1"), "count='1': write a number of processes"),
    "wait, timeout": (lambda r: r.wait_for_agents("echo", 1, "3"), "timeout_s='3': write a number of seconds"),
    "stop, condition": (lambda r: r.stop_when(True), "condition=True: write a plain function"),
    "stop, period": (lambda r: r.stop_when(bool, "1"), "check_period='1': write a number of seconds"),
    "stop, signal": (lambda r: r.stop_when_signal(signal.SIGTERM), r"signals=.*: write a list.*\[signal.SIGTERM\]"),
    "stop, signal's name": (lambda r: r.stop_when_signal(["SIGTERM"]), r"signals=\['SIGTERM'\]"),
}


@pytest.mark.parametrize(("use", "told"), USES.values(), ids=USES)
async def test_wrong_type_is_a_type_error_that_suggests_a_fix(
    runtime: Any, use: Callable[[Any], Awaitable[Any]], told: str
) -> None:
    with pytest.raises(TypeError, match=told):
        await within(use(runtime))
    assert await within(runtime.send_message(HI, ECHO)) == HI


async def test_condition_that_would_have_to_be_awaited_does_not_stop_the_runtime(runtime: Any) -> None:
    async def never() -> bool:
        return False

    with pytest.raises(TypeError, match="write a plain function"):
        await within(runtime.stop_when(never))


@pytest.mark.parametrize("given", ["csv", Text, [Text]])
async def test_non_serializer_is_refused(runtime: Any, given: object) -> None:
    with pytest.raises(TypeError, match=r"serializer=.*: write an instance"):
        runtime.add_message_serializer(given)


@pytest.mark.parametrize(
    "wrong",
    [
        {"intervention_handlers": DefaultInterventionHandler()},
        {"intervention_handlers": [DefaultInterventionHandler]},
        {"tracer_provider": "jaeger"},
        {"exceptions": LookupError},
        {"on_dead_letter": "print"},
    ],
    ids=["handler", "handler class", "tracer", "exception", "hook"],
)
def test_constructor_refuses_invalid_hooks(wrong: dict[str, Any]) -> None:
    [name] = wrong
    with pytest.raises(TypeError, match=f"{name}=.*: write a "):
        ZmqAgentRuntime(**wrong)
