"""``state="cluster"``: a process uses the SQLite file of another member."""

import asyncio
import os
import signal
import threading
from contextlib import suppress

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, event, rpc, type_subscription

from tests.support import commands
from tests.support.clusters import endpoint_of, eventually, joined_peers, within
from tests.support.internals import registry_of
from tests.support.mistakes import messages_named
from tests.support.ports import free_port
from tests.support.tallies import Increment, Tally
from zmqagents import ConfigError, StateError, StoreError, ZmqAgentRuntime, step
from zmqagents.keys import make_key
from zmqagents.runtime.lending import borrower
from zmqagents.state import borrowed, open_store
from zmqagents.state.lent import LentStore

TALLY = AgentId("tally", "a")


@type_subscription("work")
class Worker(Tally):
    @event
    async def on_note(self, message: str, ctx: MessageContext) -> None:
        self.count += 1

    @rpc
    async def on_job(self, message: int, ctx: MessageContext) -> int:
        self.count += await step("double", lambda: 2 * message)
        return self.count


class Album(RoutedAgent):
    def __init__(self):
        super().__init__("holds a large state")
        self.text = ""

    @rpc
    async def on_size(self, message: int, ctx: MessageContext) -> str:
        self.text += os.urandom(message // 2).hex()
        return f"{len(self.text)} {hash(self.text)}"

    async def save_state(self):
        return {"text": self.text}

    async def load_state(self, state):
        self.text = state["text"]


async def count(runtime, agent=TALLY, amount=1):
    return await within(runtime.send_message(Increment(amount), agent))


async def count_once_the_store_is_back(runtime):
    async def attempts():
        while True:
            with suppress(StateError):
                return await count(runtime, amount=0)
            await asyncio.sleep(0.05)

    return await within(attempts())


async def lender_process(launch, cluster, store):
    settings = {"cluster": cluster.name, "discovery": "none", "seeds": cluster.endpoints(), "state": store}
    box = await launch("lab_box", **settings)
    return box, (await box.report("started"))["endpoint"]


async def test_state_jobs_and_durable_events_outlast_their_borrower(cluster, store):
    box = await cluster.host(state=store)
    worker = AgentId("worker", "a")
    first = await cluster.host(Worker, state="cluster")
    assert await count(box, worker) == 1
    await first.stop()
    job = await box.submit(5, worker)
    await box.publish_message("note", TopicId("work", "b"), durable=True)
    second = await cluster.host(Worker, state="cluster")
    assert await within(job.result()) == 11
    await eventually(lambda: "worker/b" in registry_of(second).catalog.instances)
    assert await count(box, AgentId("worker", "b"), 0) == 1


async def test_lending_begins_with_the_first_borrower_and_shows_no_further_peers(cluster, store):
    def lenders():
        return [thread for thread in threading.enumerate() if thread.name == "zmqagents-lender"]

    box = await cluster.host(state=store, instance_id="box")
    await cluster.host(instance_id="caller")
    assert not lenders()
    laptop = await cluster.host(state="cluster", instance_id="laptop")
    assert len(lenders()) == 1
    await eventually(lambda: joined_peers(box) == 4)
    assert [peer.instance_id for peer in box.peers()] == ["caller", "laptop"]
    assert {peer.store for peer in laptop.peers()} == {"memory", box.peers()[1].store}
    await box.stop()
    await eventually(lambda: not lenders())


async def test_start_waits_for_a_lender_whose_seed_it_is(cluster, store, caplog, monkeypatch):
    monkeypatch.setattr(borrower, "FIRST_WARNING_S", 0)
    port = free_port()
    laptop = cluster.make(state="cluster", port=port)
    await Tally.register(laptop, "tally", Tally)
    starting = laptop.start()
    await eventually(lambda: messages_named(caplog, "store-awaited"))
    assert "ZMQAGENTS_STATE=sqlite:FILE" in messages_named(caplog, "store-awaited")[0]
    box = await cluster.host(state=store, seeds=[f"tcp://127.0.0.1:{port}"])
    await within(starting)
    assert await count(box) == 1
    await box.stop()
    await box.start()
    assert await count_once_the_store_is_back(laptop) == 1
    await laptop.stop()


async def test_stop_ends_the_wait_for_a_lender(cluster):
    laptop = cluster.make(state="cluster")
    starting = laptop.start()
    await within(laptop.stop())
    with pytest.raises(StoreError, match="no member lends an SQLite file"):
        await starting


async def test_start_is_refused_if_the_clusters_store_is_a_server(cluster, postgresql_server):
    await cluster.host(state=postgresql_server.fresh_url(), instance_id="box")
    with pytest.raises(ConfigError, match="the store of box is Redis or PostgreSQL: give this process the same URL"):
        await cluster.host(state="cluster")


def test_open_store_says_that_it_needs_a_cluster():
    with pytest.raises(ConfigError, match="only a runtime or a command can open it"):
        open_store("cluster")


async def test_reload_of_the_lender_fails_no_call(cluster, store):
    box = await cluster.host(state=store)
    laptop = await cluster.host(Tally, state="cluster")
    counts = []

    async def keep_counting():
        while True:
            counts.append(await count(laptop))

    counting = asyncio.create_task(keep_counting())
    for _ in range(3):
        old, box = box, await cluster.host(state=store)
        await old.stop()
        goal = len(counts) + 20
        await eventually(lambda: len(counts) >= goal or counting.done())  # noqa: B023
    assert counting.cancel(), counting.exception()
    assert counts == list(range(1, len(counts) + 1))
    await laptop.stop()


async def test_borrower_commits_until_its_drain_ends(cluster, store):
    box = await cluster.host(state=store)
    entered, may_end = asyncio.Event(), asyncio.Event()

    class Slow(Tally):
        @rpc
        async def on_text(self, message: str, ctx: MessageContext) -> int:
            entered.set()
            await may_end.wait()
            self.count += 1
            return self.count

    laptop = await cluster.host(Slow, state="cluster")
    call = asyncio.ensure_future(box.send_message("go", AgentId("slow", "a")))
    await within(entered.wait())
    stopping = asyncio.create_task(laptop.stop())
    await eventually(lambda: box.peers()[0].draining)
    may_end.set()
    assert await within(call) == 1
    await within(stopping)


async def test_borrower_never_switches_to_another_file(cluster, store, tmp_path, monkeypatch):
    monkeypatch.setattr(borrowed, "RECONNECT_S", 0.5)
    box = await cluster.host(state=store)
    laptop = await cluster.host(Tally, state="cluster")
    assert await count(laptop) == 1
    await box.stop()
    with suppress(ConfigError):  # unless the borrower has withdrawn from its store by then
        other = await cluster.host(state=f"sqlite:{tmp_path}/other.db")
        with pytest.raises(StateError):
            await count(laptop)
        await other.stop()
    await cluster.host(state=store)
    assert await count_once_the_store_is_back(laptop) == 1
    await laptop.stop()


async def test_commits_do_not_wait_for_the_lenders_event_loop(cluster, store, launch):
    box, seed = await lender_process(launch, cluster, store)
    laptop = await cluster.host(Tally, state="cluster", seeds=[seed])
    node = registry_of(laptop).store._connection.node
    await eventually(lambda: (lender := node.choose("", "", ())) and node.node.membership.get(lender.node_id).guest)
    await box.tell("block")
    await box.report("blocking")
    assert [await count(laptop) for _ in range(3)] == [1, 2, 3]
    await laptop.stop()


async def test_second_process_on_the_file_takes_over_from_a_killed_lender(cluster, store, launch):
    first, seed = await lender_process(launch, cluster, store)
    laptop = await cluster.host(Tally, state="cluster", seeds=[seed])
    await lender_process(launch, cluster, store)
    counts = []
    for number in range(60):
        if number == 20:
            asyncio.get_running_loop().call_later(0.001, first.kill)
        counts.append(await count(laptop))
    assert counts == list(range(1, 61))
    await laptop.stop()


@pytest.mark.slow
async def test_sleeping_lender_is_an_outage_that_loses_nothing(cluster, store, launch):
    box, seed = await lender_process(launch, cluster, store)
    laptop = await cluster.host(Tally, state="cluster", seeds=[seed])
    assert await count(laptop) == 1
    box.signal(signal.SIGSTOP)
    with pytest.raises(StateError, match="the cluster's store: "):
        await laptop.send_message(Increment(1), TALLY, message_id="second")
    box.signal(signal.SIGCONT)
    assert await count_once_the_store_is_back(laptop) in (1, 2)
    assert await laptop.send_message(Increment(1), TALLY, message_id="second") == 2
    assert await count(laptop, amount=0) == 2
    await laptop.stop()


@pytest.mark.slow
async def test_state_of_100_mb_passes_in_both_directions(cluster, store):
    await cluster.host(state=store)
    album = AgentId("album", "a")
    first = await cluster.host(Album, state="cluster")
    stored = await within(first.send_message(100_000_000, album))
    await first.stop()
    second = await cluster.host(Album, state="cluster")
    assert await within(second.send_message(0, album)) == stored


async def test_commands_read_and_change_the_lent_store(cluster, store, tmp_path):
    (tmp_path / "cluster.key").touch(0o600)
    (tmp_path / "cluster.key").write_text(key := make_key())
    box = await cluster.host(Tally, state=store, cluster_key=key)
    job = await box.submit(Increment(7), TALLY)
    await job.result()
    options = "--state", "cluster", "--cluster", cluster.name, "--seed", endpoint_of(box)

    async def run(*arguments):
        key_file = "--key-file", str(tmp_path / "cluster.key")
        ended = await commands.run(
            *arguments, *options, *key_file, ZMQAGENTS_DISCOVERY="none", ZMQAGENTS_LISTEN="loopback"
        )
        assert ended.status == 0, ended.stderr
        return ended.stdout

    shown, listed, exported = await asyncio.gather(
        run("state", "show", "tally/a"), run("jobs", "list", "--json"), run("state", "export")
    )
    assert '"count": 7' in shown
    assert job.id in listed
    assert "tally/a" in exported
    await run("state", "forget", "tally/a")
    assert await count(box) == 1


@pytest.mark.slow
async def test_command_without_a_lender_fails_and_says_what_to_start(cluster):
    ended = await commands.run("state", "list", "--state", "cluster", "--cluster", cluster.name)
    assert ended.status == 1
    assert "no member lends an SQLite file" in ended.stderr


async def test_restarted_runtime_borrows_again(cluster, store):
    box = await cluster.host(state=store)
    laptop = ZmqAgentRuntime(cluster=cluster.name, discovery="none", seeds=[endpoint_of(box)], state=" Cluster")
    await Tally.register(laptop, "tally", Tally)
    for expected in (1, 2):
        async with laptop:
            assert await count(laptop) == expected


async def test_borrower_turns_to_the_successor_while_a_lender_is_still_closing(cluster, store, monkeypatch):
    box = await cluster.host(state=store)
    laptop = await cluster.host(Tally, state="cluster")
    assert await count(laptop) == 1
    await cluster.host(state=store)
    may_close = threading.Event()
    close = LentStore.close

    async def close_late(lent):
        await eventually(may_close.is_set)
        await close(lent)

    monkeypatch.setattr(LentStore, "close", close_late)
    stopping = asyncio.create_task(box.stop())
    try:
        await eventually(lambda: len(laptop.peers()) == 1)
        assert [await count(laptop) for _ in range(20)] == list(range(2, 22))
    finally:
        may_close.set()
    await within(stopping)
    await laptop.stop()


async def test_lender_on_a_new_file_is_told_that_borrowers_await_the_original(cluster, store, tmp_path):
    box = await cluster.host(state=store)
    laptop = await cluster.host(state="cluster", instance_id="laptop")
    await box.stop()
    await eventually(lambda: joined_peers(laptop) == 1)
    with pytest.raises(ConfigError, match=r"laptop .* borrows a file that nobody lends now.* absolute path"):
        await cluster.host(state=f"sqlite:{tmp_path}/elsewhere.db")
    await cluster.host(state=store)
    await laptop.stop()


@pytest.mark.slow
async def test_doctor_fails_while_nobody_lends_the_store(cluster):
    ended = await commands.run("doctor", "--cluster", cluster.name, "--wait", "0.2", ZMQAGENTS_STATE="cluster")
    assert (ended.status, "no member has an SQLite file to lend" in ended.stdout) == (1, True)
