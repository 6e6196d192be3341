"""Whatever an application passes, an unsendable message fails on its own and affects no other."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping
from typing import Any

import pytest
from autogen_core import AgentId, BaseAgent, MessageContext, TopicId, TypeSubscription, UnknownPayload
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

from tests.support.agents import Counter, Patient, agent
from tests.support.clusters import DEADLINE_S, Cluster, eventually, instance_of, strays_of, within
from tests.support.internals import registry_of
from tests.support.messages import Number, Text
from tests.support.processes import Launch
from zmqagents import PeerLost, ZmqAgentRuntime

pytestmark = pytest.mark.integration


class Sly(str):
    """A text that isn't quite one."""

    __slots__ = ()

    def encode(self, *_: Any) -> Any:
        return 7

    def __str__(self) -> Any:
        return Sly(self)


TEXTS = st.sampled_from(
    ["", "echo", "a/b", "line\nbreak", "\x1b[2J", "lone \ud800", "x" * 1_020, "ü" * 70_000, Sly("s")]
)
BYTES = st.sampled_from([b"", b"\xff", bytearray(b"{}"), memoryview(b"{}")])
BYTES |= st.builds(memoryview(b"12345678").cast, st.just("I"))
OTHERS = st.sampled_from(
    [None, 7, -1, 1 << 70, float("nan"), float("inf"), object(), ValueError(), [], [[]], {"a": {1}}]
)
ODD = TEXTS | BYTES | OTHERS


class Given(BaseAgent):
    """Does with ``what`` as it is told, and answers with it otherwise."""

    what: Any = None

    async def on_message_impl(self, message: Any, ctx: MessageContext) -> Any:
        if message == Text("raise"):
            error = type(str(self.what)[:2_000].replace("\0", ""), (Exception,), {})(self.what)
            error.__notes__ = self.what
            error.__module__ = self.what
            error.odd = self.what
            raise error
        return self.what

    async def save_state(self) -> Any:
        return self.what

    async def load_state(self, state: Any) -> None:
        self.what = state


class Hoarder(Counter):
    """Has a large state."""

    async def save_state(self) -> Mapping[str, Any]:
        return {"total": self.total, "more": "x" * 300_000}


class OddSerializer:
    """Writes an ``Odd`` as what it holds."""

    type_name = "Odd"
    data_content_type = "application/odd"

    def serialize(self, message: Any) -> Any:
        return message.what

    def deserialize(self, payload: bytes) -> Any:
        return Odd(payload)


class Odd:
    def __init__(self, what: Any) -> None:
        self.what = what


class OddSubscription:
    """Sends events to an agent of that key, or to what is no agent."""

    id = "odd"

    def is_match(self, topic_id: TopicId) -> bool:
        return topic_id.type == "odd"

    def map_to_agent(self, topic_id: TopicId) -> Any:
        return Given.what if topic_id.source == "no agent" else AgentId("given", Given.what)


class Scene:
    """Two nodes, and a call between them that goes on all the while."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.cluster = Cluster()

    async def open(self) -> None:
        self.host, self.caller = await self.cluster.pair(Patient)
        await Given.register(self.host, "given", lambda: Given("does as told"))
        await self.host.add_subscription(TypeSubscription("news", "given"))
        await self.host.add_subscription(OddSubscription())
        for runtime in (self.host, self.caller):
            runtime.add_message_serializer(OddSerializer())
        await self.caller.wait_for_agents("given")
        self.bystander = asyncio.ensure_future(self.caller.send_message(Text("still there"), agent("patient")))
        await eventually(lambda: "patient/default" in registry_of(self.host).catalog.instances)

    async def close(self) -> None:
        """The bystander is answered, and neither node has read anything that is not legal."""
        patient = instance_of(self.host, "patient/default")
        patient.go_on.set()
        assert await within(self.bystander) == Text("still there")
        assert (strays_of(self.host), strays_of(self.caller)) == (0, 0)


@pytest.fixture
def scene() -> Iterator[Scene]:
    loop = asyncio.new_event_loop()
    made = Scene(loop)
    loop.run_until_complete(made.open())
    yield made
    loop.run_until_complete(made.cluster.close())
    loop.close()


async def ended(call: Coroutine[Any, Any, Any]) -> None:
    """The call ends, however it does."""
    task = asyncio.ensure_future(call)
    done, _ = await asyncio.wait([task], timeout=DEADLINE_S)
    assert done, "it hangs"
    assert not task.cancelled()
    assert not isinstance(task.exception(), PeerLost)


def attempts(runtime: ZmqAgentRuntime, odd: Any, other: Any) -> Iterator[Coroutine[Any, Any, Any]]:
    """Every way to hand something over."""
    to, topic, text = agent("given"), TopicId("news", "default"), Text("?")
    yield runtime.send_message(UnknownPayload("Text", "application/json", odd), to)
    yield runtime.send_message(UnknownPayload(odd, other, b"{}"), to)
    yield runtime.send_message(odd, to)
    yield runtime.send_message(Odd(odd), to)
    yield runtime.send_message(text, AgentId("given", odd))
    yield runtime.send_message(text, odd)
    yield runtime.send_message(text, to, message_id=odd)
    yield runtime.send_message(text, to, sender=odd)
    yield runtime.send_message(text, to, sender=AgentId("x", odd))
    yield runtime.send_message(text, to, timeout_s=odd)
    yield runtime.publish_message(UnknownPayload(odd, other, other), topic)
    yield runtime.publish_message(Odd(odd), topic)
    yield runtime.publish_message(text, TopicId("news", odd))
    yield runtime.publish_message(text, topic, message_id=odd)
    yield runtime.publish_message(text, topic, sender=odd)
    yield runtime.publish_message(text, TopicId("odd", "agent"))
    yield runtime.publish_message(text, TopicId("odd", "no agent"))
    yield runtime.agent_load_state(to, odd)
    yield runtime.agent_metadata(AgentId("given", odd))


def test_odd_values_fail_at_most_their_own_message(scene: Scene) -> None:
    @settings(max_examples=60, phases=[Phase.generate], suppress_health_check=list(HealthCheck))
    @given(odd=ODD, other=ODD)
    def hand_over(odd: Any, other: Any) -> None:
        async def all_of_them() -> None:
            Given.what = odd
            for attempt in (*attempts(scene.caller, odd, other), *attempts(scene.host, odd, other)):
                await ended(attempt)
            for attempt in (
                scene.caller.send_message(Text("raise"), agent("given")),
                scene.caller.agent_save_state(agent("given")),
            ):
                await ended(attempt)
            assert not scene.bystander.done()

        scene.loop.run_until_complete(all_of_them())

    hand_over()
    scene.loop.run_until_complete(scene.close())


@pytest.mark.parametrize(
    ("wrong", "text"),
    [
        (lambda one: one.send_message("?", agent("echo"), timeout_s="3"), "timeout_s='3': write a number of seconds"),
        (lambda one: one.wait_for_agents("echo", timeout_s="3"), "timeout_s='3': write a number of seconds"),
        (lambda one: one.send_message("?", "echo/a"), r"'echo/a' is not an AgentId: write AgentId\(type, key\)"),
        (lambda one: one.publish_message("?", "news"), r"'news' is not a TopicId: write TopicId\(type, source\)"),
        (lambda one: one.recipients("news"), r"'news' is not a TopicId: write TopicId\(type, source\)"),
    ],
)
async def test_argument_of_a_wrong_type_gives_an_error_with_the_fix(
    cluster: Cluster, wrong: Callable[[ZmqAgentRuntime], Awaitable[object]], text: str
) -> None:
    with pytest.raises(TypeError, match=text):
        await within(wrong(await cluster.host()))


async def test_unknown_payload_with_a_text_reaches_another_process_beside_other_calls(
    cluster: Cluster, launch: Launch
) -> None:
    caller = await cluster.host(discovery="mdns")
    member = await launch("member", cluster=cluster.name, agents=["slow", "where"])
    await member.report("started")
    other = asyncio.ensure_future(caller.send_message(Number(300), agent("slow")))
    await member.report("handling")
    for text in ("ü", "x" * 100_000):
        question = UnknownPayload("Text", "application/json", json.dumps({"content": text}, ensure_ascii=False))  # type: ignore[arg-type]
        assert await within(caller.send_message(question, agent("where"))) == Number(member.pid)
    assert await within(other) == Text("done")
    await member.stop()


async def test_topic_with_a_newline_cannot_forge_a_log_line_in_another_process(
    cluster: Cluster, launch: Launch
) -> None:
    publisher = await cluster.host(discovery="mdns")
    member = await launch("member", cluster=cluster.name, agents=["where"], subscribe={"news": "where"})
    await member.report("started")
    await within(publisher.wait_for_agents("where"))
    unreadable = UnknownPayload("Text", "application/json", b"{")
    await within(publisher.publish_message(unreadable, TopicId("news", "k\nERROR forged\x1b[2J")))
    await member.log(r"k\nERROR forged\x1b[2J")
    assert "\nERROR" not in member.stderr
    assert "\x1b" not in member.stderr
    await member.stop()


async def test_state_over_the_next_homes_limit_is_dropped_with_the_reason_and_fails_no_other_call(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    host = await cluster.host(Hoarder, Patient)
    await within(host.send_message(Number(1), agent("hoarder")))
    next_home = await cluster.host(Hoarder, max_message_bytes=100_000)
    other = asyncio.ensure_future(next_home.send_message(Text("still there"), agent("patient")))
    await eventually(lambda: "patient/default" in registry_of(host).catalog.instances)
    stopping = asyncio.ensure_future(host.stop())
    await eventually(lambda: "over that process's max_message_bytes=100,000" in caplog.text)
    instance_of(host, "patient/default").go_on.set()
    assert await within(other) == Text("still there")
    await within(stopping)
