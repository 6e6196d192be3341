"""Messages on a link of 256 kbit/s, on which a large part would outlast ZMTP's timeout (SPEC.md section 5.2)."""

from __future__ import annotations

import pytest

from tests.simulation.application import FETCH
from tests.simulation.forwarders import Forwarder
from tests.simulation.network import Network
from tests.simulation.process import FEATURES, FEWER_FEATURES, Process, converged
from zmqagents.protocol.link.link import LinkLimits
from zmqagents.protocol.state import NodeLimits
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.records import SubscriptionKind

BITS_PER_S = 256_000
SIZES = [30_000, 300_000, 1_300_000, 1_500_000]


def need_s(size_bytes):
    return 8 * size_bytes / BITS_PER_S


def laptop_and_workers(
    route="nat", count=1, *, is_slow=True, jitter_s=0.01, burst_bytes=0, features=FEATURES, limits=None
):
    network = Network(slowest_s=jitter_s)
    workers = [Process(network, f"worker-{letter}", limits=limits) for letter in "abcdefgh"[:count]]
    laptop = Process(network, "laptop", features=features, limits=limits)
    if is_slow:
        network.throttle("laptop", BITS_PER_S, burst_bytes=burst_bytes)
    if route == "nat":
        network.hide("laptop")
    for process in [*workers, laptop]:
        if route == "forwarder":
            network.part("laptop", process.place, refuses=False)
            process.attach(network.listeners.get("data://relay") or Forwarder(network, "relay"))
        else:
            process.seed("worker-a")
    network.run_until(lambda: converged([laptop, *workers]))
    network.run(5.0)
    return network, laptop, workers


def fetch(caller, host, size_bytes):
    return caller.call(host, f"{FETCH} {size_bytes}")


def upload(caller, host, size_bytes):
    """Its response is small."""
    caller.publish(host, message_id := f"event-{len(host.heard)}", "x" * size_bytes)
    return lambda: (caller.node_id, message_id) in host.heard


def are_answered(*calls):
    return lambda: all(isinstance(call.outcome, f.Reply) for call in calls)


@pytest.mark.parametrize("size_bytes", SIZES)
@pytest.mark.parametrize("route", ["direct", "nat", "forwarder"])
class TestMessageCrossesInTwiceItsTimeAndBreaksNoConnection:
    def test_response(self, route, size_bytes):
        network, laptop, [worker] = laptop_and_workers(route)
        call = fetch(laptop, worker, size_bytes)
        network.run_until(are_answered(call), within_s=2 * need_s(size_bytes))
        assert (len(call.outcome.payload), network.timeouts) == (size_bytes, 0)

    @pytest.mark.slow
    def test_event_from_the_slow_end(self, route, size_bytes):
        network, laptop, [worker] = laptop_and_workers(route)
        network.run_until(upload(laptop, worker, size_bytes), within_s=2 * need_s(size_bytes))
        assert network.timeouts == 0


@pytest.mark.slow
@pytest.mark.parametrize("route", ["nat", "forwarder"])
@pytest.mark.parametrize("count", [2, 6])
def test_responses_of_several_peers_share_the_link(route, count):
    network, laptop, workers = laptop_and_workers(route, count)
    calls = [fetch(laptop, worker, 200_000) for worker in workers]
    network.run_until(are_answered(*calls), within_s=2 * need_s(count * 200_000))
    assert not any(laptop.lost(worker) for worker in workers)


@pytest.mark.parametrize("pads", [False, True])
def test_transfers_in_both_directions_do_not_stall_each_other(pads):
    network, laptop, [worker] = laptop_and_workers(limits=NodeLimits(link=LinkLimits(pads_headers=pads)))
    call, is_uploaded = fetch(laptop, worker, 300_000), upload(laptop, worker, 300_000)
    network.run_until(lambda: are_answered(call)() and is_uploaded(), within_s=1.25 * need_s(2 * 300_000))


def test_flood_of_small_messages_crosses_in_order():
    network, laptop, [worker] = laptop_and_workers()
    for number in range(300):
        laptop.publish(worker, str(number), "x" * 1_000)
    network.run_until(lambda: len(worker.heard) == 300, within_s=2 * need_s(300_000))
    assert ([name for _, name in worker.heard], network.timeouts) == ([str(number) for number in range(300)], 0)


@pytest.mark.parametrize("text", [f"{FETCH} 600000", "x" * 600_000], ids=["response", "request"])
def test_small_call_is_answered_within_a_second_beside_a_large_message(text):
    network, laptop, [worker] = laptop_and_workers()
    worker.change_record(["painter"])
    large = laptop.call(worker, text)
    network.run(3.0)
    small = laptop.ask("painter/a")
    network.run_until(lambda: not small.is_open, within_s=1.0)
    assert (type(small.outcomes[0]), large.outcome) == (f.Reply, None)


def test_calls_start_in_order_whatever_their_size():
    network, laptop, [worker] = laptop_and_workers()
    calls = [laptop.call(worker, "x" * size_bytes) for size_bytes in (100_000, 70_000, 1, 20_000, 1)]
    network.run_until(are_answered(*calls), within_s=30.0)
    assert [call_id for _, call_id in worker.executed] == [call.call_id for call in calls]


def test_call_that_is_cancelled_while_it_waits_for_the_link_is_not_uploaded():
    network, laptop, [worker] = laptop_and_workers()
    is_uploaded = upload(laptop, worker, 50_000)
    for size_bytes in (1_000_000, 60_000, 60_000):
        laptop.cancel(laptop.call(worker, "x" * size_bytes))
    network.run_until(are_answered(laptop.call(worker)), within_s=2 * need_s(50_000))
    assert is_uploaded()


@pytest.mark.parametrize("jitter_s", [0.002, 0.07])
@pytest.mark.parametrize("burst_bytes", [0, 16_000, 100_000])
def test_neither_jitter_nor_the_burst_of_a_shaper_doubles_the_time(jitter_s, burst_bytes):
    network, laptop, [worker] = laptop_and_workers(jitter_s=jitter_s, burst_bytes=burst_bytes)
    network.run_until(are_answered(fetch(laptop, worker, 400_000)), within_s=2 * need_s(400_000))
    network.run_until(upload(laptop, worker, 400_000), within_s=2 * need_s(400_000))


@pytest.mark.parametrize("route", ["nat", "forwarder"])
def test_link_that_turns_slow_carries_what_was_sent_whole(route):
    network, laptop, [worker] = laptop_and_workers(route, is_slow=False)
    network.run_until(are_answered(laptop.call(worker, "x" * 20_000_000)), within_s=60.0)
    network.throttle("laptop", BITS_PER_S)
    network.run_until(upload(laptop, worker, 500_000), within_s=2 * need_s(500_000))
    network.run_until(are_answered(fetch(laptop, worker, 500_000)), within_s=2 * need_s(500_000))


def test_transfer_resumes_after_each_lost_connection():
    network, laptop, [worker] = laptop_and_workers()
    for second in range(2, 40, 2):
        network.after(second, lambda: network.blip("laptop", "worker-a"))
    network.run_until(upload(laptop, worker, 600_000), within_s=2 * need_s(600_000))


def test_upload_to_a_blocked_process_continues_when_it_resumes():
    network, laptop, [worker] = laptop_and_workers()
    is_uploaded = upload(laptop, worker, 300_000)
    network.run(2.0)
    worker.freeze(10.0)
    network.run_until(is_uploaded, within_s=10.0 + 2 * need_s(300_000))
    assert not laptop.lost(worker)


def test_response_reaches_a_member_without_segments():
    network, laptop, [worker] = laptop_and_workers(features=FEWER_FEATURES)
    network.run_until(are_answered(fetch(laptop, worker, 300_000)), within_s=2 * need_s(300_000))


def test_newcomer_reads_a_large_table():
    network = Network()
    topics = [(SubscriptionKind.EXACT, f"topic-{number:040}", "reader") for number in range(1_000)]
    worker = Process(network, "worker", subscriptions=topics)
    network.throttle("laptop", BITS_PER_S)
    laptop = Process(network, "laptop", listens=False)
    laptop.seed("worker")
    size_bytes = len(worker.node.membership.own_encoded)
    network.run_until(lambda: laptop.knows(worker), within_s=2 * need_s(size_bytes))
    network.run_until(are_answered(laptop.call(worker)), within_s=4 * need_s(size_bytes))


@pytest.mark.parametrize("blocked", ["sender", "receiver"])
@pytest.mark.parametrize("block_s", [0.15, 0.4, 2.0])
def test_blocked_event_loop_is_not_taken_for_a_slow_link(blocked, block_s):
    network, laptop, [worker] = laptop_and_workers(is_slow=False, jitter_s=0.0005)
    busy = laptop if blocked == "sender" else worker
    for number in range(100):
        network.after(number * (block_s + 1e-6), lambda: busy.freeze(block_s))
    network.run_until(upload(laptop, worker, 1_000_000), within_s=2.0 + 4 * block_s)


# -- within a subnet

SUBNET = NodeLimits(is_on_subnet=lambda _: True)


@pytest.mark.parametrize("size_bytes", [20_000, 120_000])
@pytest.mark.parametrize(("route", "has_arrived"), [("direct", True), ("forwarder", False)])
def test_event_leaves_before_its_publisher_blocks_only_on_a_direct_path(route, has_arrived, size_bytes):
    network, laptop, [worker] = laptop_and_workers(route, is_slow=False, limits=SUBNET)
    is_uploaded = upload(laptop, worker, size_bytes)
    network.run(0.0002)  # until its flush
    laptop.freeze(10.0)
    network.run(1.0)
    assert is_uploaded() == has_arrived


@pytest.mark.parametrize("size_bytes", [60_000, 300_000])
@pytest.mark.parametrize("route", ["direct", "nat"])
@pytest.mark.parametrize("count", [1, 3])
def test_slow_link_within_a_subnet_delivers(route, size_bytes, count):
    network, laptop, workers = laptop_and_workers(route, count, limits=SUBNET)
    within_s = 15.0 + 2 * need_s(count * size_bytes)
    network.run_until(are_answered(*[fetch(laptop, worker, size_bytes) for worker in workers]), within_s=within_s)
    network.run_until(upload(laptop, workers[0], size_bytes), within_s=within_s)
