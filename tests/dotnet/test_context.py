"""A trace and a user pass through a C# handler, and nothing else of the context does."""

from __future__ import annotations

import pytest
from autogen_core import DefaultInterventionHandler, MessageContext, RoutedAgent, event, rpc, type_subscription
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider

from tests.dotnet.programs import MARKS
from tests.support.agents import Echo, agent
from tests.support.clusters import endpoint_of, eventually, within
from tests.support.messages import Text
from zmqagents import User, current_user

pytestmark = MARKS

ANN = User("änn", {"staff"})


class Guard(DefaultInterventionHandler):
    def __init__(self):
        self.seen = []

    async def on_send(self, message, *, message_context, recipient):
        self.seen.append(message)
        return message


@pytest.fixture
def seen():
    """The trace id and the user of each message that has reached the last agent."""
    return []


@pytest.fixture
async def python(cluster, seen):
    @type_subscription("last")
    class Last(RoutedAgent):
        def __init__(self):
            super().__init__("takes notes")

        @rpc
        async def on_call(self, message: Text, ctx: MessageContext) -> Text:
            seen.append((trace.get_current_span().get_span_context().trace_id, current_user()))
            return message

        @event
        async def on_event(self, message: Text, ctx: MessageContext) -> None:
            seen.append((trace.get_current_span().get_span_context().trace_id, current_user()))

    return await cluster.host(Last, tracer_provider=TracerProvider())


@pytest.fixture
async def actor(cluster, python, start_actor):
    return await start_actor(cluster=cluster.name, seeds=endpoint_of(python), type="sharp")


@pytest.mark.usefixtures("actor")
async def test_calls_keep_trace_and_user_and_events_only_the_trace(python, seen):
    with TracerProvider().get_tracer("shop").start_as_current_span("order") as span:
        await within(python.send_message(Text("ask last hello"), agent("sharp"), user=ANN))
        await within(python.send_message(Text("tell last"), agent("sharp"), user=ANN))
    await eventually(lambda: len(seen) == 2)
    await within(python.send_message(Text("ask last hello"), agent("sharp")))

    trace_id = span.get_span_context().trace_id
    assert seen[:2] == [(trace_id, ANN), (trace_id, None)]
    assert seen[2][0] != trace_id
    assert seen[2][1] is None


@pytest.mark.usefixtures("actor")
async def test_call_of_a_handler_is_not_marked_as_seen_by_its_callers_guard(cluster):
    guard = Guard()
    guarded = await cluster.host(Echo, intervention_handlers=[guard])
    await within(guarded.send_message(Text("ask echo hello"), agent("sharp")))
    assert guard.seen == [Text("ask echo hello"), Text("hello")]


async def test_dotnet_reads_and_sets_the_user(python, actor, seen):
    assert await within(python.send_message(Text("who"), agent("sharp"), user=ANN)) == Text("änn in staff")

    await actor.ask("call", agent="last/a", content="hello", user="änn")
    assert [user for _, user in seen] == [ANN]
