"""Release 0.6.0 knows neither a request's deadline nor its ``approval_id``."""

import asyncio

import pytest
from msgspec.structs import replace

from tests.compatibility.refunds import host_support
from tests.support.clusters import within
from zmqagents.conversations import Conversation
from zmqagents.runtime.durable.core.message import Kind
from zmqagents.runtime.runtime import internals_of
from zmqagents.runtime.schema import key_of

pytestmark = [pytest.mark.integration, pytest.mark.soak]


async def test_old_process_reads_such_a_request_and_its_deadline_outlasts_a_rollback(
    cluster, launch, package_of, tmp_path
):
    store = f"sqlite:///{tmp_path}/state.db"
    caller, new = await cluster.host(state=store), await cluster.host(state=store, drain_timeout_s=0.1)
    place = {"cluster": cluster.name, "discovery": "none", "listen": "loopback", "seeds": cluster.endpoints()}
    old = await launch("refunding_peer", source=package_of("0.6.0"), runtime={**place, "state": store})
    await host_support(new, answer_timeout_s=86_400, approvers_see_message=True)
    await within(new.wait_for_agents("listener"))
    ann = Conversation(caller, "support", "ann")
    await within(ann.send("Refund", user="ann"))
    assert (await old.report("heard"))["value"] == ["refund"]
    await within(new.close())
    assert await old.ask("host") == ["refund"]

    records = internals_of(caller).records()
    [[deadline]] = [page async for page in records.with_prefix(key_of("support/ann", Kind.REMINDER, ""))]
    now_ms = records.clock.now_ms()  # as if the day had passed
    await records.put(replace(await records.get(deadline.key), due_ms=now_ms, planned_ms=now_ms))

    async def until_repeated():
        while (await records.get(deadline.key)).planned_ms == now_ms:  # noqa: ASYNC110
            await asyncio.sleep(0.1)

    await within(until_repeated())
    assert ([request.tool for request in await ann.pending()], "dead letter" in old.stderr) == (["refund"], False)
    await old.tell("stop")
    await old.exit_code()
    ended = asyncio.Queue()
    await host_support(caller, on_turn_ended=ended.put)
    assert (await within(ended.get())).outcome == "succeeded"
    assert (await ann.history())[-1].text == '{"refund":"expired"}'
