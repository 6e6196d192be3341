"""Errors and commands say that a type is hosted in C#, and what it lacks."""

import pytest
from autogen_core.exceptions import UndeliverableException

from tests.dotnet.ledgers import new_site
from tests.dotnet.programs import MARKS
from tests.support.agents import Echo, Text, agent
from tests.support.clusters import eventually, joined_peers, within
from tests.support.commands import run
from tests.support.ledgers import Act, ledger
from tests.support.timeouts import NEVER_S
from zmqagents.errors import StateError

pytestmark = MARKS

SHARP = agent("sharp")
PLAIN = "sharp is hosted in C# by sharp-0, as a plain RoutedAgent, which lacks stored state, jobs, reminders"
DURABLE = "ledger is hosted in C# by sharp-1, as a DurableAgent"
COMMAND = "start one with `zmqagents run zmqagents.sidecar:setup`"


def command(cluster, *arguments):
    return run(*arguments, "--cluster", cluster.name, "--discovery=none", "--seed", cluster.endpoints()[0], "--json")


async def findings(cluster):
    checked = await command(cluster, "doctor")
    return [(one["status"], one["seen"]) for one in checked.document["findings"] if one["check"] == "C#"]


@pytest.fixture
async def caller(cluster, start_actor):
    """A Python process beside a plain C# agent."""
    made = await cluster.host(discovery_timeout_s=NEVER_S)
    await start_actor(cluster=cluster.name, seeds=cluster.endpoints()[0], type="sharp")
    await within(made.wait_for_agents("sharp"))
    return made


async def test_what_a_plain_agent_lacks_is_refused_without_waiting_for_another_host(caller):
    for lacking in (
        lambda: caller.forget(SHARP),
        lambda: caller.remind(SHARP, Text("hi"), in_s=1),
        lambda: caller.remind(SHARP, Text("hi"), cron="0 2 * * *"),
        lambda: caller.reminders(SHARP),
        lambda: caller.cancel_reminder(SHARP, "daily"),
        lambda: caller.message_schemas("sharp"),
    ):
        with pytest.raises(UndeliverableException, match=PLAIN):
            await within(lacking())
    with pytest.raises(StateError, match=f"can't run jobs at sharp/default: {PLAIN}"):
        await within(caller.submit(Text("hi"), SHARP))


async def test_commands_say_what_a_plain_agent_lacks(cluster, caller):
    inspected = await command(cluster, "inspect", "sharp/a")
    assert (inspected.status, inspected.document["hosts"]) == (0, [])
    assert inspected.document["location"].startswith(PLAIN)
    [(status, seen)] = await findings(cluster)
    assert (status, seen[: len(PLAIN)]) == ("ok", PLAIN)


async def test_type_that_python_hosts_too_lacks_nothing_there(cluster, caller):
    await Echo.register(caller, "sharp", Echo)
    await within(caller.send_message(Text("hi"), SHARP))
    location = (await command(cluster, "inspect", str(SHARP))).document["location"]
    assert location.startswith(f"{SHARP} is active on node-1; {PLAIN}")
    assert "Text" in await within(caller.message_schemas("sharp"))
    await within(caller.forget(SHARP))


async def test_durable_agent_is_said_to_need_a_sidecar_until_it_has_one(tmp_path_factory, tmp_path, caplog):
    async with new_site(tmp_path_factory, tmp_path) as site:
        caller = await site.start_caller(discovery_timeout_s=0.1)
        await site.sharp()
        await eventually(lambda: joined_peers(caller) == 1)
        unserved = f"{DURABLE}, but no sidecar serves it: {COMMAND}"
        assert await findings(site.cluster) == [("fail", unserved)]
        assert (await command(site.cluster, "inspect", "ledger/ann")).document["location"] == unserved
        with pytest.raises(UndeliverableException, match=unserved):
            await within(caller.remind(ledger("ann"), Act("read", ""), in_s=60))
        await within(caller.submit(Act("read", ""), ledger("bob")))
        assert unserved in caplog.text

        await site.python("sidecar")
        await within(caller.wait_for_agents("ledger"))
        assert await findings(site.cluster) == [("ok", DURABLE)]
        location = (await command(site.cluster, "inspect", "ledger/ann")).document["location"]
        assert location == f"ledger/ann is not active: its next message activates it; {DURABLE}"
