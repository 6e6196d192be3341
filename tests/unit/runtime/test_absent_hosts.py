"""The cluster remembers hosts that have left or died, and calls wait for them."""

import asyncio
from unittest import mock
from uuid import uuid4

import pytest
from autogen_core import (
    AgentId,
    CancellationToken,
    DefaultInterventionHandler,
    MessageContext,
    RoutedAgent,
    message_handler,
)
from autogen_core.exceptions import UndeliverableException

from tests.support.clusters import eventually, joined_peers
from tests.support.internals import lifecycle_of
from tests.unit.runtime.boxes import Shard, box, missed_by, shard, switch_off, taking
from zmqagents import CallTimeoutError, PeerLost, RemoteCallError, Retry
from zmqagents.protocol.wire.records import REMEMBERS_HOSTS
from zmqagents.runtime.api.client import failing_promptly
from zmqagents.runtime.cluster import absence_exchange, absences, membership

MODEL = shard("model")
RELAY = AgentId("relay", "default")
SLOW = {"zmtp_heartbeat_s": 1.0, "heartbeat_s": 1.0}  # for tests that span minutes


class Relay(RoutedAgent):
    def __init__(self):
        super().__init__("Asks the model")

    @message_handler
    async def on_text(self, message: str, ctx: MessageContext) -> str:
        return await self.send_message(message, MODEL)


async def without_model(wired, *classes, fate="died", **settings):
    """A runtime that has seen the only host of the model go."""
    gpu = await box(wired, "gpu", "model", **SLOW)
    caller = await wired.host(*classes, **SLOW, **settings)
    await switch_off(wired, gpu, caller, fate)
    return caller


# -- calls ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("fate", ["died", "left"])
@pytest.mark.parametrize(("timeout_s", "away_s"), [(None, 100), (45, 40), (200, 150)])
async def test_call_outlasts_a_restart(wired, fate, timeout_s, away_s):
    caller = await without_model(wired, fate=fate)
    call = asyncio.create_task(caller.send_message("Hello", MODEL, timeout_s=timeout_s))
    await asyncio.sleep(away_s)
    await box(wired, "another name", "model", **SLOW)
    assert await call == "model"


async def test_call_waits_while_the_last_host_drains(wired):
    gpu, caller = await box(wired, "gpu", "model", drain_timeout_s=60), await wired.host()
    running = asyncio.create_task(caller.send_message(10, MODEL))
    await asyncio.sleep(1)
    stopping = asyncio.create_task(gpu.stop())
    await eventually(lambda: caller.peers()[0].draining)
    with pytest.raises(CallTimeoutError, match=r"gpu \(\w+\) hosted it until .*, and is stopping"):
        await caller.send_message("Hello", shard("model"), timeout_s=1)
    call = asyncio.create_task(caller.send_message("Hello", AgentId("model", "other")))
    assert await missed_by(caller) == []
    await stopping
    await box(wired, "gpu", "model")
    assert await running == await call == "model"


@pytest.mark.parametrize("fate", ["died", "left"])
@pytest.mark.parametrize(("timeout_s", "waited_s"), [(None, 120), (45, 45)])
async def test_error_names_the_last_host(wired, fate, timeout_s, waited_s):
    caller = await without_model(wired, fate=fate)
    told = rf"waited {waited_s} s\. gpu \(\w+\) hosted it until \w+ \d\d:\d\d:\d\d.*, and {fate}\."
    with taking(waited_s), pytest.raises(UndeliverableException, match=told) as raised:
        await caller.send_message("Hello", MODEL, timeout_s=timeout_s)
    assert raised.value.executed is False


async def test_queued_call_gets_the_same_error(wired):
    caller = await without_model(wired, intervention_handlers=[DefaultInterventionHandler()])
    with taking(20), pytest.raises(UndeliverableException, match="and died"):
        await caller.send_message("Hello", MODEL, timeout_s=20)


async def test_error_reaches_an_outer_caller_before_their_common_deadline(wired):
    await without_model(wired, Relay)
    caller = await wired.host(**SLOW)
    with taking(19.5), pytest.raises(RemoteCallError, match="and died"):
        await caller.send_message("Hello", RELAY, timeout_s=20)


async def test_idempotent_call_is_retried_after_a_long_restart(wired):
    gpu, caller = await box(wired, "gpu", "model"), await wired.host()
    call = asyncio.create_task(caller.send_message(2, MODEL, timeout_s=45))
    await asyncio.sleep(1)
    wired.kill(gpu)
    await asyncio.sleep(10)
    await box(wired, "gpu-2", "model")
    assert await call == "model"


async def test_idempotent_call_that_finds_no_host_may_have_run(wired):
    gpu, caller = await box(wired, "gpu", "model"), await wired.host()
    call = asyncio.create_task(caller.send_message(2, MODEL, timeout_s=10))
    await asyncio.sleep(1)
    wired.kill(gpu)
    with taking(9), pytest.raises(PeerLost, match=r"whether the handler ran is unknown.*and died") as raised:
        await call
    assert raised.value.executed is None
    assert "Retry only if" not in str(raised.value)


async def test_call_waits_for_a_registered_instance_that_it_has_never_seen(wired):
    async def camera(key):
        runtime = wired.make()
        await Shard().register_instance(runtime, AgentId("camera", key))
        await runtime.start()
        return runtime

    door, garage = await camera("door"), await camera("garage")
    await eventually(lambda: joined_peers(door) == 1)
    await switch_off(wired, garage, door)
    call = asyncio.create_task((await wired.host()).send_message("Hello", AgentId("camera", "garage")))
    await asyncio.sleep(10)
    await camera("garage")
    assert await call == "camera"


async def test_mistyped_name_fails_after_five_seconds(wired):
    caller = await without_model(wired)
    with taking(5), pytest.raises(UndeliverableException, match="waited 5 s"):
        await caller.send_message("Hello", shard("modle"), timeout_s=45)


@pytest.mark.parametrize("seconds", [1, 5.0])
@pytest.mark.parametrize("is_in_environment", [False, True])
async def test_explicit_timeout_bounds_the_wait(wired, monkeypatch, seconds, is_in_environment):
    if is_in_environment:
        monkeypatch.setenv("ZMQAGENTS_DISCOVERY_TIMEOUT_S", str(seconds))
    caller = await without_model(wired, **{} if is_in_environment else {"discovery_timeout_s": seconds})
    with taking(seconds), pytest.raises(UndeliverableException, match="and died"):
        await caller.send_message("Hello", MODEL, timeout_s=45)


async def test_server_fails_promptly(wired):
    caller = await without_model(wired)
    with failing_promptly(), taking(5), pytest.raises(UndeliverableException):
        await caller.send_message("Hello", MODEL, timeout_s=45)


async def test_operations_of_the_runtime_fail_promptly(wired):
    caller = await without_model(wired)
    for operation in (caller.agent_metadata, caller.forget, caller.reminders):
        with taking(5), pytest.raises(UndeliverableException, match="and died"):
            await operation(MODEL)
    with pytest.raises(TimeoutError, match="and died"):
        await caller.wait_for_agents("model", timeout_s=1)


async def test_waiting_call_can_be_cancelled(wired):
    caller = await without_model(wired)
    token = CancellationToken()
    calls = [asyncio.create_task(caller.send_message("Hello", MODEL, cancellation_token=one)) for one in (token, None)]
    await asyncio.sleep(10)
    token.cancel()
    calls[1].cancel()
    with taking(0):
        await asyncio.wait(calls)
        await caller.stop_when_idle()
    assert all(call.cancelled() for call in calls)


@pytest.mark.parametrize("stop", ["stop", "stop_when_idle"])
async def test_waiting_handler_does_not_delay_a_stop(wired, stop):
    caller = await without_model(wired, Relay, drain_timeout_s=60)
    call = asyncio.create_task(caller.send_message("Hello", RELAY))
    await asyncio.sleep(10)
    with taking(0):
        await getattr(caller, stop)()
    with pytest.raises(UndeliverableException, match="and died"):
        await call


async def test_job_waits_for_the_host_without_using_an_attempt(wired, tmp_path):
    caller = await without_model(wired, Relay, state=f"sqlite:{tmp_path / 'state.db'}")
    job = await caller.submit("Hello", RELAY, retry=Retry(attempts=1))
    await asyncio.sleep(5.5)
    assert (await job.status()).state != "running"
    await box(wired, "gpu-2", "model", **SLOW)
    assert await job.result() == "model"


# -- the table -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("fate", ["died", "left"])
async def test_host_is_missed_only_for_what_nobody_else_hosts(wired, fate):
    first, second = await box(wired, "a", "model", "a"), await box(wired, "b", "model", "b")
    spare, caller, witness = await box(wired, "spare", "model"), await wired.host(), await wired.host()
    await asyncio.sleep(1)
    for runtime in (spare, caller, first):
        await switch_off(wired, runtime, witness, fate)
    assert await missed_by(witness) == [("a", "a", fate)]
    await switch_off(wired, second, witness, fate)
    assert await missed_by(witness) == [("b", "b", "model", fate), ("a", "a", fate)]


async def test_host_is_forgotten_once_any_process_has_taken_over(wired):
    witness = await without_model(wired)
    await switch_off(wired, await box(wired, "container-2", "model", **SLOW), witness, "left")
    assert await missed_by(witness) == [("container-2", "model", "left")]
    await Shard.register(witness, "model", Shard)
    await asyncio.sleep(0.1)
    assert await missed_by(witness) == []


async def test_type_that_a_restarted_process_no_longer_hosts_is_forgotten(wired):
    witness = await without_model(wired)
    await box(wired, "gpu", "renamed", **SLOW)
    await asyncio.sleep(100)  # it may still be loading the model
    assert await missed_by(witness) == [("gpu", "model", "died")]
    await asyncio.sleep(21)
    assert await missed_by(witness) == []


@pytest.mark.parametrize(("fate", "expected"), [("left", []), ("died", [("w-1", "old", "died")])])
async def test_worker_that_its_runner_has_reloaded_is_not_missed(wired, fate, expected):
    old = await box(wired, "w-1", "old", runner="w")
    witness = await wired.host()
    await box(wired, "w-2", "new", runner="w")
    await switch_off(wired, old, witness, fate)
    assert await missed_by(witness) == expected


async def test_all_workers_of_a_runner_that_stops_are_missed(wired):
    workers = [await box(wired, f"w-{slot}", runner="w") for slot in (1, 2)]
    witness = await wired.host()
    for worker in workers:
        await switch_off(wired, worker, witness, "left")
    assert await missed_by(witness) == [("w-2", "w-2", "left"), ("w-1", "w-1", "left")]


async def test_guests_and_the_types_of_teams_are_not_missed(wired):
    witness = await wired.host()
    await switch_off(wired, await box(wired, "guest", guest=True), witness)
    await switch_off(wired, await box(wired, "chat", f"writer_{uuid4()}"), witness)
    assert await missed_by(witness) == []


async def test_table_outlasts_its_witnesses(wired):
    witness = await without_model(wired)
    for _ in range(3):
        successor = await wired.host(**SLOW)
        await asyncio.sleep(1)
        await witness.stop()
        witness = successor
    assert await missed_by(witness) == [("gpu", "model", "died")]


async def test_newcomer_knows_the_table_as_soon_as_it_has_started(wired):
    await without_model(wired)
    with mock.patch.object(absence_exchange.AbsenceExchange, "member_changed"):  # what is sent unasked is late
        assert await missed_by(await wired.host(guest=True)) == [("gpu", "model", "died")]


async def test_member_without_the_operation_is_not_asked(wired):
    with mock.patch.object(membership, "FEATURES", membership.FEATURES - {REMEMBERS_HOSTS}):
        older = await wired.host(**SLOW)
    served = lifecycle_of(older).running.operations.services
    served[absence_exchange.ABSENT_HOSTS.code] = asked = mock.Mock()
    await without_model(wired)
    assert await missed_by(await wired.host()) == [("gpu", "model", "died")]
    assert not asked.mock_calls


async def test_entry_expires_at_the_same_time_everywhere(wired, monkeypatch):
    monkeypatch.setattr(absences, "LIFE_MS", 30_000)
    witness = await without_model(wired)
    await asyncio.sleep(20)
    newcomer = await wired.host(**SLOW)
    assert await missed_by(newcomer)
    await asyncio.sleep(11)
    assert await missed_by(witness) == await missed_by(newcomer) == []
    with taking(5), pytest.raises(UndeliverableException):
        await newcomer.send_message("Hello", MODEL)


async def test_table_is_bounded(wired):
    runtime = await wired.host()
    table = lifecycle_of(runtime).running.cluster.absent

    def hosts(first, count, types):
        for age_ms in range(first, first + count):
            names = frozenset(f"{age_ms}.{number:060}" for number in range(types))
            yield absences.Absence(age_ms.to_bytes(16), f"box{age_ms}", age_ms=age_ms, types=names)

    table.merge(hosts(100, 300, 1))
    assert [host.instance_id for host in table.hosts()] == [f"box{age}" for age in range(100, 100 + absences.MAX_HOSTS)]
    table.merge(hosts(1, 12, 3_000))
    assert table.hosts()[0].instance_id == "box1"
    assert sum(absence.size_bytes() for absence in table.to_send(1 << 30)) <= absences.MAX_BYTES
