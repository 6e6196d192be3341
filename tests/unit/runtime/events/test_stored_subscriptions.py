"""A subscription that a persisted agent adds is stored with it, and ends with it."""

import asyncio
from contextlib import suppress
from uuid import uuid4

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, TypeSubscription, event, rpc

from tests.support.clusters import eventually, node_of
from tests.support.internals import lifecycle_of
from tests.support.mistakes import messages_named
from tests.twins.records import MemoryRecordStore, RecordData
from tests.twins.store import MemoryStore
from zmqagents import StateError, UnsupportedError, concurrency, persistent, wait_for_signal
from zmqagents._platform import environment
from zmqagents.runtime.administration import messages as admin
from zmqagents.runtime.administration.backup import export_records, import_records, parse_record
from zmqagents.runtime.cluster import presence
from zmqagents.runtime.context import user_prefix
from zmqagents.runtime.durable.store.storage import MessageStore
from zmqagents.runtime.events.stored_subscriptions import REFRESH_S
from zmqagents.runtime.schema import AGENT_SUBSCRIPTIONS

ANN, BOB = AgentId("reader", "ann"), AgentId("reader", "bob")
NEWS = TopicId("news", "ann")


class Custom(TypeSubscription):
    pass


class Helper(RoutedAgent):
    pass


class Reader(RoutedAgent):
    def __init__(self):
        super().__init__("Follows the news")
        self.state = {"id": None, "read": 0}

    @rpc
    async def on_command(self, message: str, ctx: MessageContext) -> int:
        for word in message.split():
            await getattr(self, word)()
        return self.state["read"]

    @event
    async def on_news(self, message: int, ctx: MessageContext) -> None:
        self.state["read"] += 1

    async def follow(self):
        subscription = TypeSubscription("news", "reader")
        await self.runtime.add_subscription(subscription)
        self.state["id"] = subscription.id

    async def join(self):
        with suppress(ValueError):
            await self.follow()

    async def leave(self):
        await self.runtime.remove_subscription(self.state["id"])
        self.state["id"] = None

    async def customize(self):
        with suppress(ValueError):
            await self.runtime.add_subscription(Custom("news", "reader"))

    async def hire(self):
        for name in ("helper", f"member_{uuid4()}"):
            await Helper.register(self.runtime, name, lambda: Helper("Helps"))
            await self.runtime.add_subscription(TypeSubscription("tasks", name))

    async def subscribe(self):
        await self.runtime.add_subscription(TypeSubscription("news", "reader"))

    async def pause(self):
        await asyncio.sleep(5)

    async def hang(self):
        await asyncio.Event().wait()

    async def wait(self):
        await wait_for_signal("go")

    async def spoil(self):
        self.state["read"] = object()

    async def save_state(self):
        return dict(self.state)

    async def load_state(self, state):
        self.state = dict(state)


@concurrency(per_agent=1)
class Serial(Reader):
    pass


@persistent(every_s=5)
class Periodic(Serial):
    pass


@persistent(expire_s=10)
class Expiring(Reader):
    pass


class Restoring(Reader):
    """Subscribes whenever it is loaded, and unsubscribes when it is closed."""

    async def load_state(self, state):
        await super().load_state(state)
        if state["id"]:
            await self.join()

    async def close(self):
        if self.state["id"]:
            await self.leave()


@pytest.fixture
def data():
    return RecordData()


@pytest.fixture
def start(wired, data):
    async def start(cls=Reader, *, is_late=False, **settings):
        runtime = wired.make(**{"state": MemoryRecordStore(data), "discovery_timeout_s": 1, **settings})
        if is_late:
            await runtime.start()
        await cls.register(runtime, "reader", cls)
        if not is_late:
            await runtime.start()
        return runtime

    return start


def stored(data):
    return [key for key, record in data.records.items() if record.queue == AGENT_SUBSCRIPTIONS.name]


async def is_followed(runtime):
    return await runtime.recipients(NEWS) == [ANN]


async def announcers(runtime):
    return [one.instance_id for one in await runtime.subscriptions() if one.topic_type == NEWS.type]


async def restart(start, runtime, cls=Reader):
    await runtime.stop()
    return await start(cls)


async def cut_off(runtime, command):
    with pytest.raises(TimeoutError):
        await runtime.send_message(f"{command} hang", ANN, message_id=command, timeout_s=1)
    await runtime.send_message("", ANN)


@pytest.mark.parametrize("cls", [Reader, Serial, Periodic])
@pytest.mark.parametrize("is_late", [False, True])
async def test_subscription_survives_a_restart(start, caplog, cls, is_late):
    host = await start(cls)
    await host.send_message("follow", ANN)
    await host.stop()
    host = await start(cls, is_late=is_late)
    await host.publish_message(1, NEWS)
    assert await host.send_message("", ANN) == 1
    assert not caplog.messages


@pytest.mark.parametrize("skew_s", [1, -1], ids=["younger", "seems older"])
async def test_subscription_survives_a_failover(wired, start, monkeypatch, skew_s):
    old = await start()
    await old.send_message("follow", ANN)
    wall_us = environment.current.wall_us
    monkeypatch.setattr(environment.current, "wall_us", lambda: wall_us() + skew_s * 1_000_000)
    new = await start()
    await asyncio.sleep(REFRESH_S + 10)
    assert await announcers(new) == [old.config.instance_id]
    wired.kill(old)
    await asyncio.sleep(3)
    assert await is_followed(new)


@pytest.mark.parametrize("weights", [(1, 0), (0, 1)], ids=["added by the older", "added by the younger"])
async def test_only_the_host_that_has_added_it_announces_it_after_a_split(wired, start, weights):
    hosts = {}
    for weight in weights:
        hosts[weight] = await start(weight=weight)
        await asyncio.sleep(1)
    adder, other = hosts[1], hosts[0]
    await adder.send_message("follow", ANN)
    identity = (await adder.agent_save_state(ANN))["id"]
    wired.hub.cut(node_of(adder).node_id, node_of(other).node_id)
    await eventually(lambda: identity in node_of(other).record.subscriptions, 60)
    wired.hub.heal(node_of(adder).node_id, node_of(other).node_id)
    await eventually(lambda: all(len(list(node_of(host).membership.live())) == 2 for host in (adder, other)), 60)
    for _ in range(20):  # at first, both announce it
        await adder.publish_message(1, NEWS)
        await asyncio.sleep(REFRESH_S / 15)
    assert await announcers(other) == [adder.config.instance_id]
    assert await adder.send_message("", ANN) == 20
    with pytest.raises(ValueError, match="already exists"):
        await adder.send_message("follow", ANN)


async def test_durable_event_waits_for_an_agent_whose_only_host_was_killed(wired, start, data):
    host = await start()
    await host.send_message("follow", ANN)
    lifecycle_of(host).running.durable.housekeeper.close()
    wired.kill(host)
    publisher = await wired.host(state=MemoryRecordStore(data))
    await publisher.publish_message(1, NEWS, durable=True)
    host = await start()
    await asyncio.sleep(30)
    assert await host.send_message("", ANN) == 1


@pytest.mark.parametrize("cls", [Reader, Serial])
async def test_handler_removes_it_for_good(start, data, cls):
    host = await start(cls)
    await host.send_message("follow leave follow", ANN)
    host = await restart(start, host, cls)
    await host.send_message("leave", ANN)
    assert (await is_followed(host), stored(data)) == (False, [])


@pytest.mark.parametrize("has_store", [False, True])
async def test_any_process_removes_it_from_all_hosts(wired, start, data, has_store):
    host = await start()
    await host.send_message("follow", ANN)
    hosts = [await restart(start, host), await start()]
    client = await wired.host(state=MemoryRecordStore(data) if has_store else None)
    identity = (await client.agent_save_state(ANN))["id"]
    await client.remove_subscription(identity)
    assert stored(data) == []
    await eventually(lambda: not any(identity in node_of(host).record.subscriptions for host in hosts), 1)


async def test_stopped_runtime_does_not_pretend_to_remove_it(start):
    host = await start()
    await host.send_message("follow", ANN)
    await host.stop()
    with pytest.raises(RuntimeError, match=r"call runtime\.start\(\) first"):
        await host.remove_subscription((await host.agent_save_state(ANN))["id"])


async def test_agent_may_subscribe_once_in_each_run_and_keeps_one_record(start, data):
    host = await start()
    for _ in range(2):
        await host.send_message("follow", ANN)
        with pytest.raises(ValueError, match="already exists"):
            await host.send_message("follow", ANN)
        host = await restart(start, host)
    assert len(stored(data)) == 1
    await host.send_message("leave", ANN)
    assert not await is_followed(host)


async def test_new_id_replaces_the_one_that_another_host_announces(start):
    host = await start()
    await host.send_message("follow", ANN)
    await host.stop()
    await start(weight=0)
    host = await start()
    await host.send_message("follow leave", ANN)
    await asyncio.sleep(0.1)
    assert not await is_followed(host)


async def test_agent_that_subscribes_in_load_state_and_unsubscribes_in_close_works(start, data, caplog):
    host = await start(Restoring)
    await host.send_message("follow", ANN)
    host = await restart(start, host, Restoring)
    await host.agent_metadata(ANN)
    assert (await is_followed(host), len(stored(data))) == (True, 1)
    await host.forget(ANN)
    assert (await is_followed(host), stored(data), caplog.messages) == (False, [], [])


# -- rollbacks ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("cls", [Serial, Periodic])
async def test_rollback_undoes_an_addition(start, data, cls):
    host = await start(cls)
    await cut_off(host, "follow")
    assert (await is_followed(host), stored(data)) == (False, [])
    await host.send_message("follow", ANN)
    assert await is_followed(await restart(start, host))


@pytest.mark.parametrize("cls", [Serial, Periodic])
async def test_rollback_undoes_a_removal(start, data, cls):
    host = await start(cls)
    await host.send_message("follow", ANN)
    await cut_off(host, "leave")
    assert (await is_followed(host), len(stored(data))) == (True, 1)
    await host.send_message("leave", ANN)
    assert not await is_followed(await restart(start, host))


async def test_failed_commit_undoes_an_addition(start, data):
    host = await start()
    with pytest.raises(StateError):
        await host.send_message("follow spoil", ANN)
    assert (await is_followed(host), stored(data)) == (False, [])


async def test_removal_is_not_stored_before_the_state_even_if_another_host_announces_it(start, data):
    host = await start()
    await host.send_message("follow", ANN)
    await host.stop()
    await start(Serial, weight=0)
    host = await start(Serial)
    await asyncio.sleep(10)
    call = asyncio.create_task(cut_off(host, "leave"))
    await asyncio.sleep(0.5)
    assert (await is_followed(host), len(stored(data))) == (False, 1)
    await call
    assert await is_followed(host)


async def test_job_keeps_it_while_it_waits_and_may_add_it_again_in_its_replay(start, data):
    host = await start(Serial, always_replay=True)
    job = await host.submit("follow wait", ANN)
    await asyncio.sleep(30)
    assert await is_followed(host)
    await job.signal("go")
    await job.result()
    assert len(stored(data)) == 1


# -- deleted agents ----------------------------------------------------------------------------------------------------


async def test_forget_ends_it_in_every_host(start, data):
    host = await start()
    await host.send_message("follow", ANN)
    await host.stop()
    announcer = await start(weight=0)
    await (await start()).forget(ANN)
    assert (await is_followed(announcer), stored(data)) == (False, [])


async def test_expiry_ends_it(start, data):
    host = await start(Expiring)
    await host.send_message("follow", ANN)
    await asyncio.sleep(20)
    assert (await is_followed(host), stored(data)) == (False, [])


async def test_deleting_a_user_ends_it(start, data):
    host = await start()
    await host.send_message("follow", AgentId("reader", user_prefix("ann") + "chat"))
    await lifecycle_of(host).running.durable.forget_user("ann")
    assert (await is_followed(host), stored(data)) == (False, [])


async def test_running_host_notices_that_a_command_has_forgotten_the_agent(start, data):
    host = await start()
    await host.send_message("follow", ANN)
    store = MemoryRecordStore(data)
    await admin.forget(store, MessageStore(store), str(ANN))
    await asyncio.sleep(70)
    assert not await is_followed(host)


async def test_shared_subscription_lasts_until_its_last_agent_is_forgotten(start):
    host = await start()
    for agent in (BOB, ANN):
        await host.send_message("join", agent)
    await host.forget(BOB)
    assert await is_followed(host)
    host = await restart(start, host)
    assert await is_followed(host)
    await host.forget(ANN)
    assert not await is_followed(host)


async def test_removal_ends_a_shared_subscription_for_all_as_in_autogen(start, data):
    host = await start()
    for key in ("bob", "ann", "eve"):
        await host.send_message("join", AgentId("reader", key))
    await host.send_message("leave", BOB)
    assert (await is_followed(host), stored(data)) == (False, [])


async def test_export_and_import_carry_it(start, data):
    host = await start()
    await host.send_message("follow", ANN)
    await host.stop()
    copy = MemoryRecordStore(RecordData())
    await import_records(copy, [parse_record(one) async for one in export_records(MemoryRecordStore(data), str(ANN))])
    assert await is_followed(await start(state=copy))


# -- what is not stored ------------------------------------------------------------------------------------------------


async def test_types_that_a_handler_registers_leave_nothing_in_the_store(start, data):
    await (await start()).send_message("hire", ANN)
    assert stored(data) == []


async def test_custom_class_is_refused_even_if_the_handler_ignores_value_errors(start):
    host = await start()
    with pytest.raises(UnsupportedError, match=r"can't add a Custom.* in setup"):
        await host.send_message("customize", ANN)
    assert not await is_followed(host)


async def test_store_without_records_is_refused(start):
    host = await start(state=MemoryStore())
    with pytest.raises(StateError, match="RecordStore"):
        await host.send_message("join", ANN)


async def test_damaged_record_does_not_hide_the_others(start, data, caplog):
    host = await start()
    await host.send_message("follow", ANN)
    [key] = stored(data)
    store = MemoryRecordStore(data)
    [record] = await store.get_records([key])
    await import_records(store, [record._replace(key=key + "0", header=b"\xc1")])
    assert await is_followed(await restart(start, host))
    assert messages_named(caplog, "record-unreadable")


async def test_host_without_room_says_so_and_leaves_it_to_the_next(start, caplog, monkeypatch):
    host = await start()
    await host.send_message("follow", ANN)
    await host.stop()
    with monkeypatch.context() as patch:
        patch.setattr(presence, "FULL_BYTES", 0)
        await start()
        await eventually(lambda: messages_named(caplog, "subscriptions-unannounced"))
    assert await is_followed(await start())


@pytest.mark.parametrize("cls", [Reader, Serial])
async def test_retry_of_a_call_that_has_only_subscribed_does_not_meet_its_own_subscription(start, data, cls):
    host = await start(cls)
    with pytest.raises(TimeoutError):
        await host.send_message("subscribe pause", ANN, message_id="join", timeout_s=1)
    await host.send_message("subscribe pause", ANN, message_id="join")
    assert (await host.recipients(NEWS), len(stored(data))) == ([ANN], 1)


async def test_rollback_of_the_first_agent_never_withdraws_a_shared_subscription(start):
    host = await start(Serial)
    first = asyncio.ensure_future(host.send_message("follow hang", ANN))
    await asyncio.sleep(1)
    await host.send_message("join", BOB)
    first.cancel()
    for _ in range(100):
        await asyncio.sleep(0.05)
        assert await host.recipients(TopicId("news", "bob")) == [BOB]
