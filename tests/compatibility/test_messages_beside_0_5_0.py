"""Release 0.5.0 knows neither the messages of a turn nor reasoning."""

import pytest

from tests.integration.conversations.conformance import with_langgraph
from tests.integration.conversations.conformance.script import Log, call, plan
from tests.integration.conversations.histories import outlines
from tests.support.clusters import eventually, within
from zmqagents.conversations import Conversation, host

pytestmark = [pytest.mark.integration, pytest.mark.slow]


def message(say, **options):
    return plan(say, [call("work", key=say, after="")], talks=True, **options)


async def test_old_client_skips_reasoning_and_old_host_continues_a_turn_and_keeps_our_messages(
    cluster, launch, package_of, tmp_path, monkeypatch
):
    monkeypatch.setenv("LANGSMITH_TRACING_V2", "false")
    monkeypatch.setattr(Log, "folder", tmp_path)
    store, log = f"sqlite:///{tmp_path}/state.db", Log(tmp_path / "ann")
    caller, new = await cluster.host(state=store), await cluster.host(state=store, drain_timeout_s=0.1)
    await host(new, with_langgraph.plain, name="shop", reasoning=True)
    place = {"cluster": cluster.name, "discovery": "none", "listen": "loopback", "seeds": cluster.endpoints()}
    old = await launch(
        "reasoning_peer", source=package_of("0.5.0"), runtime={**place, "state": store}, logs=str(tmp_path)
    )
    assert (await old.report("read"))["value"] == ["Heard one", "Heard one two", "Heard one two"]

    ann = Conversation(caller, "shop", "ann")
    await within(ann.send(message("a")))
    turn = await ann.submit(message("b", hold=1))
    await eventually(lambda: "model b 1" in log.lines())
    await within(new.close())
    log.add("go")
    await old.ask("host")
    await within(turn.result())
    assert [log.lines().count(line) for line in ("model b 0", "start b")] == [1, 1]
    earlier = [["(Hmm 0)", "Round 0.", "work: <a>", "(Hmm 1)", "Heard a <a>"], ["Heard a b <b>"]]
    assert await outlines(ann) == earlier

    await old.ask("stop")
    await host(caller, with_langgraph.plain, name="shop")
    await within(ann.send(message("c")))
    assert await outlines(ann) == [*earlier, ["Round 0.", "work: <c>", "Heard a b c <c>"]]
