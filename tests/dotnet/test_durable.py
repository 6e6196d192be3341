"""A DurableAgent and its sidecar, with callers in Python and in C#."""

from __future__ import annotations

import asyncio
import base64
import re
from collections.abc import AsyncIterator
from dataclasses import make_dataclass

import psutil
import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, UnknownPayload, rpc
from autogen_core.exceptions import UndeliverableException

from tests.dotnet.ledgers import Site, becomes, new_site
from tests.dotnet.programs import MARKS
from tests.support import commands
from tests.support.clusters import eventually, joined_peers, within
from tests.support.forwarders import get
from tests.support.ledgers import Act, ledger
from tests.support.timeouts import DEADLINE_S
from zmqagents import JobConflictError, PeerLost, RemoteCallError, StateError, StoreError, persistent
from zmqagents.runtime.administration.messages import dead_letters
from zmqagents.runtime.serialization.exceptions import THE_STORE, mark_unavailable

pytestmark = [*MARKS, pytest.mark.slow]

COMMAND = "zmqagents run zmqagents.sidecar:setup"


@pytest.fixture
async def site(tmp_path_factory, tmp_path) -> AsyncIterator[Site]:
    async with new_site(tmp_path_factory, tmp_path) as made:
        yield made


def is_hosted(site: Site) -> bool:
    return any("ledger" in peer.agent_types for peer in site.caller.peers())


async def test_call_that_lost_its_host_runs_again_under_its_id_and_has_one_effect(site: Site) -> None:
    stalling = await site.served(stalls=True)
    call = asyncio.create_task(site.ask("add", "tea", message_id="order-1"))
    await stalling.report("hangs")
    await site.sharp()
    stalling.kill()
    with pytest.raises(PeerLost) as lost:
        await call
    assert lost.value.executed is None
    assert [await site.ask("add", "tea", message_id="order-1") for _ in range(2)] == ["1", "1"]
    assert await site.ask("read") == "tea"


async def test_large_bytes_pass_the_sidecar_as_base64(site: Site) -> None:
    await site.served()
    binary_act = make_dataclass("Act", [("verb", str), ("text", bytes)])
    content = bytes(range(256)) * 200
    await within(site.caller.send_message(binary_act("add", content), ledger("ann")))
    entries = await within(site.caller.send_message(binary_act("read", b""), ledger("ann")))
    assert entries == base64.b64encode(content).decode()


async def test_jobs_and_events_that_lose_their_host_run_elsewhere_in_order(site: Site) -> None:
    stalling = await site.served(stalls=True)
    jobs = [await site.caller.submit(Act("add", text), ledger("ann")) for text in "abc"]
    for text in "xyz":
        await site.caller.publish_message(Act("add", text), TopicId("acts", "bob"), durable=True)
    await stalling.all_reports("hangs", 2)
    stalling.kill()
    await site.sharp()
    assert [await within(job.result()) for job in jobs] == ["1", "2", "3"]
    await site.reads("x,y,z", key="bob")


async def test_work_waits_while_no_csharp_process_hosts_the_type_and_calls_fail_at_their_deadline(site: Site) -> None:
    stalling = await site.served(stalls=True, sidecar_waits_s=1.0)
    jobs = [await site.caller.submit(Act("add", text), ledger("ann")) for text in "abc"]
    await stalling.report("hangs")
    queued = asyncio.create_task(site.ask("add", "lost"))
    stalling.kill()
    with pytest.raises(UndeliverableException, match="no C# process hosts") as refused:
        await queued
    assert refused.value.executed is False
    await eventually(lambda: not is_hosted(site))
    jobs.append(await site.caller.submit(Act("add", "d"), ledger("ann")))
    await site.caller.publish_message(Act("add", "x"), TopicId("acts", "bob"), durable=True)
    waiting = asyncio.create_task(site.ask("add", "kept", key="joe"))
    with pytest.raises(UndeliverableException, match="and died"):
        await site.ask("add", "lost", key="eve", timeout_s=6)
    await site.sharp()
    assert await waiting == "1"
    assert [await within(job.result()) for job in jobs] == ["1", "2", "3", "4"]
    await site.reads("x", key="bob")
    assert await site.ask("read", key="eve") == ""


@pytest.mark.parametrize("library", ["hosting", "plain"])
async def test_handler_that_throws_leaves_neither_changes_nor_events(site: Site, library: str) -> None:
    await site.served(library=library)
    with pytest.raises(ValueError, match="it failed"):
        await site.ask("fail", "lost")
    await site.ask("post", "kept")
    assert await site.ask("read") == "kept"
    await site.reads("kept", key="ann-copy")
    with pytest.raises(RemoteCallError, match="DeadlockError: ledger/ann was called by its own handler"):
        await site.ask("call", "ledger/ann")
    assert await site.ask("user", user="ann") == "ann"
    await site.caller.publish_message(Act("fail once", "retried"), TopicId("acts", "bob"), durable=True)
    await site.reads("retried", key="bob")


async def test_csharp_caller_sends_once_submits_and_reminds(site: Site) -> None:
    sharp = await site.served(library="plain")
    assert [await sharp.ask("send once", text="a", id="order-1") for _ in range(2)] == ["1", "1"]
    for _ in range(2):
        assert await sharp.ask("submit", verb="fail once", text="b", id="job-1", attempts=2) is None
    assert await sharp.ask("result", id="job-1") == "2"
    assert "JobConflictError" in await sharp.ask("submit", text="other", id="job-1")
    assert "JobNotFoundError" in await sharp.ask("result", id="job-2")

    await sharp.ask("remind", agent="ledger/bob", text="r", id="often")

    async def has_repeated() -> bool:
        return "r,r" in await site.ask("read", key="bob")

    await becomes(has_repeated, wanted=True)
    assert [await sharp.ask("cancel", agent="ledger/bob", id="often") for _ in range(2)] == [True, False]


async def test_csharp_caller_gets_the_errors_of_a_direct_call(site: Site) -> None:
    stalling = await site.served(stalls=True)
    sharp = await site.sharp("none")
    own = "RemoteException: System.InvalidOperationException "
    assert (await sharp.ask("send", verb="fail", text="own")).startswith(own)
    await sharp.ask("submit", verb="fail", text="own", id="job-1")
    assert (await sharp.ask("result", id="job-1")).startswith(own)
    await sharp.tell("send once", id="order-1")
    await stalling.report("hangs")
    stalling.kill()
    assert (await sharp.report("send once"))["value"].startswith("PeerLostException")


async def test_id_that_a_handler_passes_on_has_one_effect_even_if_it_was_generated(site: Site) -> None:
    await site.served()
    generated = "01234567-89ab-8def-8123-456789abcdef"
    assert [await site.ask("pass on", "ledger/bob", message_id=generated) for _ in range(2)] == ["1", "1"]


async def test_only_an_id_that_a_handler_passes_on_may_stand_for_two_messages(site: Site) -> None:
    await site.served()
    assert await site.ask("send two", "") == "2"
    with pytest.raises(RemoteCallError, match="JobConflictError: message_id 'invoice-7'"):
        await site.ask("send two", "invoice-7")


async def test_job_waits_if_its_handler_calls_a_type_that_is_down(site: Site) -> None:
    await site.served(sidecar_waits_s=0.3)
    other = await site.sharp("none")
    await other.ask("register", type="cart", state="Cart")
    await site.caller.wait_for_agents("cart", timeout_s=DEADLINE_S)
    await other.stop()
    await eventually(lambda: all("cart" not in peer.agent_types for peer in site.caller.peers()))
    job = await site.caller.submit(Act("call", "cart/ann"), ledger("ann"))

    async def has_waited() -> bool:
        status = await job.status()
        return status.state != "running" and status.last_error is not None

    await becomes(has_waited, wanted=True)
    await (await site.sharp("none")).ask("register", type="cart", state="Cart")
    assert await within(job.result()) == "0.10"


async def host_vault(site: Site, errors: list[Exception]) -> None:
    """Host a Python agent that raises these errors, and then responds."""

    class Vault(RoutedAgent):
        @rpc
        async def on_act(self, message: Act, ctx: MessageContext) -> str:
            if errors:
                raise errors.pop()
            return "open"

    await Vault.register(site.caller, "vault", lambda: Vault("has lost its store"))


async def test_job_uses_no_attempt_while_its_callee_has_no_store(site: Site) -> None:
    await site.served()
    not_loaded = [mark_unavailable(StateError("it is away"), THE_STORE) for _ in range(3)]
    await host_vault(site, [StoreError("it is away"), *not_loaded])
    job = await site.caller.submit(Act("pass on", "vault/1"), ledger("ann"))
    assert await within(job.result()) == "open"


@pytest.mark.parametrize("agent", ["durable", "routed"])
async def test_outage_passes_through_a_csharp_handler_under_its_usual_name(site: Site, agent: str) -> None:
    await site.served(agent=agent)
    await host_vault(site, [StoreError("it is away")])
    with pytest.raises(RemoteCallError) as raised:
        await site.ask("call", "vault/1")
    assert (raised.value.type_name, raised.value.zmqagents_unavailable) == ("ZmqAgents.RemoteException", THE_STORE)


async def test_sidecar_serves_the_other_types_if_it_must_refuse_one(site: Site) -> None:
    await site.start_caller()
    sidecar, sharp = await asyncio.gather(site.python("sidecar", placements={"cart": "random"}), site.sharp("none"))
    for name in ("a cart", "cart", "basket"):
        assert await sharp.ask("register", type=name, state="Cart") is None
    await sidecar.log("agents of type 'a cart' can't be served")
    await sidecar.log("agents of type 'cart' can't be served: the setting `placements`")
    assert await within(site.caller.send_message(Act("add"), AgentId("basket", "ann"))) == "0.10"


async def test_everything_names_the_command_while_there_is_no_sidecar(site: Site) -> None:
    await site.start_caller(discovery_timeout_s=0.1)
    sharp = await site.sharp()
    await eventually(lambda: joined_peers(site.caller) == 1)
    await sharp.tell("send")
    await sharp.tell("submit", id="job-1")
    with pytest.raises(UndeliverableException, match=COMMAND):
        await site.ask("add")
    health = await sharp.ask("health")
    assert health.startswith("Degraded")
    for text in (health, (await sharp.report("send"))["value"]):
        assert COMMAND in text
    assert f"no sidecar is running: start one with `{COMMAND}`" in (await sharp.report("submit"))["value"]
    await sharp.log(f"a DurableAgent gets no messages, since no sidecar serves 'ledger': start one with `{COMMAND}`")
    await site.python("sidecar")
    await becomes(lambda: sharp.ask("health"), "Healthy: ")


async def test_call_with_an_id_to_a_durable_agent_gets_no_warning(site: Site) -> None:
    await site.start_caller()
    await site.python("sidecar")
    sharp = await site.sharp()
    assert [await sharp.ask("send once", id="order-1") for _ in range(2)] == ["1", "1"]
    await sharp.stop()
    assert "SendOnceAsync" not in sharp.stderr


@persistent()
class Announcer(RoutedAgent):
    """Its events are stored with its state, although they are not durable."""

    def __init__(self) -> None:
        super().__init__("Passes acts on")

    @rpc
    async def on_act(self, message: Act, ctx: MessageContext) -> None:
        await self.publish_message(message, TopicId("acts", self.id.key))

    async def save_state(self) -> dict[str, str]:
        return {}

    async def load_state(self, state: object) -> None:
        pass


async def test_plain_agent_gets_a_durable_event_again_after_a_failure(site: Site) -> None:
    await site.start_caller()
    await site.sharp("routed")
    await site.caller.wait_for_agents("ledger", timeout_s=DEADLINE_S)
    await site.caller.publish_message(Act("fail once", "tea"), TopicId("acts", "ann"), durable=True)
    await site.reads("tea,tea")  # nothing rolls a plain agent back


async def test_stored_event_that_a_plain_agent_is_not_to_get_again_is_a_dead_letter(site: Site) -> None:
    await site.start_caller()
    await Announcer.register(site.caller, "announcer", Announcer)
    await site.sharp("routed")
    await site.caller.wait_for_agents("ledger", timeout_s=DEADLINE_S)
    await within(site.caller.send_message(Act("fail once", "tea"), AgentId("announcer", "ann")))
    unreadable = UnknownPayload("Act", "application/json", b'{"verb": 1}')
    await site.caller.publish_message(unreadable, TopicId("acts", "bob"), durable=True)

    async def reasons() -> dict[str, bool]:
        letters = dead_letters(site.caller._registry.store)
        return {letter.agent: "raised ArgumentException: it failed" in letter.error async for letter in letters}

    await becomes(reasons, {"ledger/ann": True, "ledger/bob": False})
    assert await site.ask("read") == "tea"


@pytest.mark.real_start
async def test_command_serves_agents_under_their_own_type_and_message_class(site: Site) -> None:
    await site.start_caller()
    sharp = await site.sharp()
    where = ["--cluster", site.cluster.name, "--seed", site.network["seeds"], "--discovery", "none"]
    run = ["run", "zmqagents.sidecar:setup", *where, "--state", site.store, "-v"]
    async with commands.command(*run, ZMQAGENTS_METRICS="127.0.0.1:0") as process:
        await site.caller.wait_for_agents("ledger", timeout_s=DEADLINE_S)
        await site.ask("add", "tea")
        hanging = asyncio.create_task(site.ask("hang"))
        await sharp.report("hangs")
        inspected = await commands.run("inspect", "ledger/ann", *where, "--state", site.store)
        hanging.cancel()
        assert re.search(
            r"ledger/ann is active on .*Running: 1 handler\s+Act .*State: \d+ bytes", inspected.stdout, re.DOTALL
        )

        [sidecar] = [peer for peer in site.caller.peers() if "ledger" in peer.agent_types]
        stats = await site.caller.stats(sidecar)  # all that the dashboard and `top` show of a process
        assert stats.agents == {"ledger": 1}
        assert {(row.to, row.message) for row in stats.handled} == {("ledger", "Act")}
        ports = [one.laddr.port for one in psutil.Process(stats.pid).net_connections() if one.status == "LISTEN"]
        announced = [int(one.rpartition(":")[2]) for one in (sidecar.endpoint, *sidecar.gossip_endpoints)]
        [metrics_port] = set(ports) - set(announced)  # so it has no others, whatever its types
        _, page = await get(f"127.0.0.1:{metrics_port}", "/metrics")
        assert 'zmqagents_agent_type="ledger"' in page
        assert 'rpc_method="ledger/Act"' in page
        assert re.search(r'rpc_client_call_duration_seconds_count\{[^}]*rpc_method="ledger.handlers/', page)

        process.terminate()
        assert (await commands.ended(process)).status == 0


async def test_job_is_the_same_after_its_python_class_has_gained_a_field(site: Site) -> None:
    await site.served()
    old_act = make_dataclass("Act", [("verb", str), ("text", str)])
    new_act = make_dataclass("Act", [("verb", str), ("text", str), ("note", str, "")])
    await within(site.caller.submit(old_act("add", "tea"), ledger("ann"), job_id="1"))
    deployed = await site.cluster.host(**site.network)
    job = await within(deployed.submit(new_act("add", "tea"), ledger("ann"), job_id="1"))
    assert await within(job.result()) == "1"
    with pytest.raises(JobConflictError):
        await within(deployed.submit(new_act("add", "milk"), ledger("ann"), job_id="1"))
