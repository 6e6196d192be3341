"""Hosted agents and their callers can be upgraded one at a time."""

import json
import shutil

import pytest

pytest.importorskip("agent_framework_orchestrations", reason="needs Python 3.11 and the extra agent-framework")

from tests.compatibility.releases import run_python
from tests.integration.programs import hosted_peer
from tests.support.clusters import within
from tests.support.processes import ROOT
from zmqagents import SerializationError
from zmqagents.agentchat import RemoteAgent

pytestmark = pytest.mark.integration


def expected(name):
    return [text for turn in (1, 2) for text in ("go", "hm", f"{name} {turn}", f"{name}_framework {turn}")]


async def test_releases_talk_to_each_other_and_conversations_survive_the_upgrade(
    cluster, there, store, launch, source_of
):
    earlier = source_of("0.1.0")
    await hosted_peer.serve(there, "new")
    shutil.copy(hosted_peer.__file__, earlier / "tests/integration/programs")
    settings = {"cluster": cluster.name, "discovery": "none", "seeds": cluster.endpoints(), "state": store}
    old = await launch("hosted_peer", source=earlier, **settings)
    assert (await old.report("heard"))["value"] == expected("new")
    assert await within(hosted_peer.talk_to(there, "old")) == expected("old")
    ann = RemoteAgent(there, "old")
    await within(ann.run(task="go"))
    with pytest.raises(SerializationError):  # rather than run without deduplication
        await within(ann.with_turn_id("1").run(task="go"))
    await old.stop()
    await hosted_peer.serve(there, "old")
    assert (await within(ann.run(task="go"))).messages[-1].content == "old 2"


def test_questions_that_0_3_0_asked_outside_a_step_are_answered(store, source_of):
    program = str(ROOT / "tests/integration/programs/asking_agents.py")
    asked = json.loads(run_python(source_of("0.3.0"), program, store))
    assert asked.pop("calls") == ["selector", "first", "selector", "second", "selector"]
    assert asked == {"team": ["", "Well?"], "workflow": ["", "Book it?"]}

    assert json.loads(run_python(ROOT, program, store)) == {"calls": [], "team": ["Yes"], "workflow": ["Yes"]}
