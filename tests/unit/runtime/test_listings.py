"""``subscriptions`` and ``active_agents`` show the whole cluster, or raise."""

import asyncio

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, TypePrefixSubscription, TypeSubscription, rpc
from msgspec.structs import replace

from tests.support.clusters import eventually, node_of
from tests.support.internals import registry_of
from zmqagents import CallTimeoutError, SubscriptionInfo, UnsupportedError
from zmqagents.errors import RuntimeNotStartedError

ROOMS = [AgentId("room", f"{number:02}") for number in range(20)]


class Room(RoutedAgent):
    def __init__(self):
        super().__init__("Waits")

    @rpc
    async def on_wait(self, message: int, ctx: MessageContext) -> None:
        await asyncio.sleep(message)


class Roommate(Room):
    pass


class Custom(TypeSubscription):
    pass


async def activate(runtime, agents):
    for agent in agents:
        await runtime.send_message(0, agent)


async def test_new_process_lists_the_subscriptions_of_each_process(wired):
    host = wired.make(instance_id="host")
    await host.add_subscription(TypeSubscription("news", "room", id="exact"))
    await host.add_subscription(Custom("news", "room", id="custom"))
    await host.start()
    client = wired.make(instance_id="client")
    client.start()
    await client.add_subscription(TypePrefixSubscription("ne", "log", id="start"))
    rows = await client.subscriptions()
    assert rows == [
        SubscriptionInfo("custom", "custom", "", "", "host", node_of(host).node_id.hex()),
        SubscriptionInfo("start", "prefix", "ne", "log", "client", node_of(client).node_id.hex()),
        SubscriptionInfo("exact", "type", "news", "room", "host", node_of(host).node_id.hex()),
    ]


async def test_stopping_host_shows_its_agents_but_no_subscriptions(wired):
    host, client = await wired.pair(Room, drain_timeout_s=60)
    call = asyncio.ensure_future(client.send_message(5, ROOMS[0]))
    await eventually(lambda: registry_of(host).catalog.instances)
    stopping = asyncio.ensure_future(host.stop())
    await eventually(lambda: client.peers()[0].draining)
    assert await client.subscriptions() == []
    assert await client.active_agents("room") == ROOMS[:1]
    await asyncio.gather(call, stopping)


@pytest.mark.parametrize("policy", ["by_key", "round_robin"])
async def test_agents_of_all_hosts_are_listed_once_and_sorted(wired, policy):
    hosts = [await wired.host(Room, Roommate, placements={"room": policy}) for _ in range(2)]
    await hosts[0].wait_for_agents("room", 2)
    await activate(hosts[0], [*sorted(ROOMS * 2, key=str, reverse=True), AgentId("roommate", "ann")])
    assert all(registry_of(host).catalog.by_type["room"] for host in hosts)
    client = wired.make()
    client.start()
    assert await client.active_agents("room") == await hosts[0].active_agents("room") == ROOMS


async def test_registered_instance_is_listed_until_it_is_forgotten(wired):
    host, client = await wired.pair()
    for room in ROOMS[:2]:
        await Room().register_instance(host, room)
    await client.wait_for_agents("room")
    await client.forget(ROOMS[0])
    assert await client.active_agents("room") == ROOMS[1:2]


async def test_type_without_agents_or_without_a_host_has_an_empty_list(wired):
    _, client = await wired.pair(Room)
    assert await client.active_agents("room") == await client.active_agents("nobody") == []


@pytest.mark.parametrize("limits", [(2_000, 1 << 20), (1 << 20, 2_000)], ids=["host", "client"])
async def test_list_may_exceed_the_limit_on_messages(wired, limits):
    host = await wired.host(Room, max_message_bytes=limits[0])
    client = await wired.host(max_message_bytes=limits[1])
    rooms = [AgentId("room", room.key + 'é"' * 10 * number) for number, room in enumerate(reversed(ROOMS))]
    await activate(host, rooms)
    assert await client.active_agents("room") == rooms[::-1]


async def test_frozen_host_is_an_error_and_not_a_shorter_list(wired):
    first, second = [await wired.host(Room) for _ in range(2)]
    wired.hub.freeze(node_of(first).node_id)
    with pytest.raises(CallTimeoutError):
        await second.active_agents("room", timeout_s=0.01)
    wired.hub.thaw(node_of(first).node_id)


@pytest.mark.parametrize(
    ("quiet", "text"), [(0, "node-1 .* hosts 'room', but doesn't report them"), (1, "hosted in C# by node-1")]
)
async def test_host_that_cannot_list_its_agents_is_named(wired, quiet, text):
    host, client = await wired.pair(Room)
    node = node_of(host)
    node.publish_record(replace(node.record, features=frozenset(), quiet=quiet))
    await activate(client, ROOMS[:1])  # the record precedes the response
    with pytest.raises(UnsupportedError, match=text):
        await client.active_agents("room")


async def test_listings_need_a_started_runtime(wired):
    runtime = wired.make()
    with pytest.raises(RuntimeNotStartedError):
        await runtime.subscriptions()
    with pytest.raises(RuntimeNotStartedError):
        await runtime.active_agents("room")
