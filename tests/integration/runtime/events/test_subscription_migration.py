"""Subscriptions and streams follow their agents through rolling restarts."""

from __future__ import annotations

import asyncio

import pytest
from autogen_core import MessageContext, TopicId, TypeSubscription, message_handler

from tests.support.agents import Counter, agent
from tests.support.clusters import eventually, instance_of, node_of, within
from tests.support.messages import Number, Text
from zmqagents import send_part

pytestmark = pytest.mark.integration

MEMBER, ROOM = agent("member"), TopicId("room", "default")


class Custom(TypeSubscription):
    """Only its own process can evaluate it."""


class Member(Counter):
    go_on = None

    @message_handler
    async def on_text(self, message: Text, ctx: MessageContext) -> Text:
        for step in message.content.split():
            if step == "wait":
                self.go_on = asyncio.Event()
                await self.go_on.wait()
            elif step == "leave":
                await self.runtime.remove_subscription("membership")
            elif step == "speak":
                await send_part(Text("word"))
            else:
                kind = Custom if step == "custom" else TypeSubscription
                await self.runtime.add_subscription(kind(ROOM.type, "member", "membership"))
        return message


async def start(cluster, *running):
    """A host that the others know. It forgets the subscriptions of a leaving process at once."""
    host = await cluster.host(Member)
    node_of(host).directory.outliving_s = 0
    for other in running:
        await other.wait_for_agents("member", len(running) + 1)
    return host


async def restart(cluster, old):
    new = await start(cluster, old)
    await within(old.stop())
    return new


async def test_handler_subscription_survives_restarts_and_program_subscription_does_not(cluster):
    host = await start(cluster)
    await host.add_subscription(TypeSubscription("lobby", "member"))
    await host.send_message(Text("join"), MEMBER)
    for count in (1, 2, 3):
        host = await restart(cluster, host)
        await host.publish_message(Number(1), ROOM)
        assert await host.send_message(Number(0), MEMBER) == Number(count)
    assert await host.recipients(TopicId("lobby", "default")) == []
    await host.send_message(Text("leave"), MEMBER)
    assert await host.recipients(ROOM) == []


@pytest.mark.parametrize("steps", ["join wait", "wait join", "join wait leave"])
async def test_subscription_migrates_while_its_handler_still_runs(cluster, steps):
    old = await start(cluster)
    await old.get(MEMBER, lazy=False)
    member = instance_of(old, str(MEMBER))
    call = asyncio.create_task(old.send_message(Text(steps), MEMBER))
    new = await start(cluster, old)
    stopping = asyncio.create_task(old.stop())
    await eventually(lambda: node_of(new).directory.leaving)
    if steps.startswith("join"):
        await eventually(lambda: "membership" in node_of(new).record.subscriptions)
    member.go_on.set()
    await within(asyncio.gather(call, stopping))
    assert await new.recipients(ROOM) == ([] if "leave" in steps else [MEMBER])


async def test_agent_may_subscribe_again_after_migration_but_not_twice(cluster):
    old = await start(cluster)
    await old.send_message(Text("join"), MEMBER)
    new = await restart(cluster, old)
    await new.send_message(Text("join"), MEMBER)
    with pytest.raises(ValueError, match="already exists"):
        await new.send_message(Text("join"), MEMBER)


async def test_other_process_removes_the_subscription_of_a_handler_but_not_that_of_a_program(cluster):
    host, other = await cluster.pair(Member)
    await host.add_subscription(TypeSubscription("lobby", "member", "fixed"))
    await other.send_message(Text("join"), MEMBER)
    await other.agent_metadata(MEMBER)  # behind the host's new record
    await other.remove_subscription("membership")
    assert await other.recipients(ROOM) == []
    with pytest.raises(ValueError, match="does not exist"):
        await other.remove_subscription("fixed")


async def test_subscription_that_cannot_migrate_is_logged(cluster, caplog):
    old = await start(cluster)
    await old.send_message(Text("custom"), MEMBER)
    await restart(cluster, old)
    assert "end with this process (1, the first by member/default)" in caplog.text


async def test_stream_is_redirected_into_the_process_of_its_caller(cluster, monkeypatch):
    saving, go_on = asyncio.Event(), asyncio.Event()

    async def save_slowly(self):
        saving.set()
        await go_on.wait()
        return {"total": 0}

    monkeypatch.setattr(Member, "save_state", save_slowly)
    old = await start(cluster)
    await old.get(MEMBER, lazy=False)
    new = await start(cluster, old)
    await new.send_message(Number(0), MEMBER)
    stopping = asyncio.create_task(old.stop())
    await within(saving.wait())
    async with new.stream(Text("speak"), MEMBER) as parts:
        await eventually(node_of(old).agents.waiting)
        go_on.set()
        assert [part async for part in parts] == [Text("word")]
    await within(stopping)
