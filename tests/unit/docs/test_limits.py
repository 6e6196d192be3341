"""The page of limits says what the code does. tests/simulation/cluster/test_sizing.py checks the costs of processes."""

import inspect
import json
import re

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, TypeSubscription, rpc

from tests.support.limits_page import TEXT, assert_costs_are_stated, column, numbers
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents import config, errors, step, wait_for_signal
from zmqagents._text import MAX_TEXT_CHARS
from zmqagents.cli import state
from zmqagents.conversations.client.labels import MAX_METADATA_BYTES, MAX_TITLE_CHARS
from zmqagents.conversations.history.message_log import MAX_VALUE_CHARS
from zmqagents.conversations.history.transcript import LATEST_TURNS, MAX_EARLIER_UNDO_BYTES
from zmqagents.conversations.hosting.snapshot import MAX_HISTORY_BYTES
from zmqagents.forwarder.settings import DEFAULT_MAX_PEERS
from zmqagents.http import bodies, create_app
from zmqagents.http.access import MAX_ID_CHARS
from zmqagents.http.shares import MAX_VALUES_COST_S
from zmqagents.http.turns import MAX_UNFINISHED_TURNS
from zmqagents.protocol.members.membership import MAX_NODES
from zmqagents.protocol.members.overlay import FULL_MESH_MAX
from zmqagents.protocol.wire.codec import MAX_RECORD_BYTES
from zmqagents.runtime.durable.core.entries import MAX_STEPS
from zmqagents.runtime.durable.jobs.steps import MAX_NAME_CHARS
from zmqagents.runtime.durable.replay.effects import MAX_EFFECTS, MAX_HELD_BYTES
from zmqagents.runtime.durable.replay.journal import MAX_JOURNAL_BYTES
from zmqagents.runtime.durable.scheduler.fair_shares import WEIGHT_BYTES
from zmqagents.runtime.durable.scheduler.scheduler import LIMITS
from zmqagents.runtime.durable.store.approvals import MAX_REQUEST_BYTES
from zmqagents.runtime.durable.store.signals import MAX_SIGNAL_BYTES, MAX_SIGNALS
from zmqagents.runtime.validation import MAX_DURATION_S

STATED = {row: numbers(cell) for row, cell in column("Limit").items()}
AGENT = AgentId("maker", "1")
TOPIC = TopicId("news", "1")
MESSAGE_BYTES = 1 << 20
TEN_KB = "x" * 10_000


def default_of(function, name):
    return inspect.signature(function).parameters[name].default


def most_json_rows():
    """Rounded down to hundreds."""
    hundred = json.dumps([dict.fromkeys("abcdefgh", 1)] * 100).encode()
    return MAX_VALUES_COST_S // bodies.measure(hundred) * 100


PER_AGENT, PER_TYPE = LIMITS.max_in_flight_per_agent, LIMITS.max_in_flight
IDS = "An agent's id with its type, a topic's source, a reminder's name, or the id of a message, job or signal"
CONSTANTS = {
    "A job's steps, waits and children": [MAX_STEPS, MAX_JOURNAL_BYTES],
    "A job's submits and signals without ids": [MAX_STEPS],
    "A job's calls, events and reminders outside steps": [MAX_EFFECTS],
    "The responses to those calls between two steps": [MAX_HELD_BYTES],
    "A job's signals": [MAX_SIGNALS, MAX_SIGNAL_BYTES],
    "A request for approvers": [MAX_REQUEST_BYTES],
    "A delay": [MAX_DURATION_S],
    "One agent's running jobs, in the whole cluster": [PER_AGENT, PER_AGENT * WEIGHT_BYTES],
    "A type's running jobs and turns, on one host": [PER_TYPE, PER_TYPE * WEIGHT_BYTES],
    "The same, with messages of 2 MiB or more": [PER_TYPE // PER_AGENT],
    "The turns that `history()` returns": [LATEST_TURNS],
    "A function's `history()`": [LATEST_TURNS, MAX_HISTORY_BYTES],
    "A tool's argument or result in the history": [MAX_VALUE_CHARS],
    "What is stored to edit earlier messages": [MAX_EARLIER_UNDO_BYTES],
    "A title": [MAX_TITLE_CHARS],
    "Metadata": [MAX_METADATA_BYTES],
    "A body, decompressed": [default_of(create_app, "max_body_bytes")],
    "A body's JSON values": [most_json_rows()],
    "A body's nesting": [bodies.MAX_DEPTH],
    "A key or an id": [MAX_ID_CHARS],
    "A conversation's unfinished turns": [MAX_UNFINISHED_TURNS],
    IDS: [MAX_TEXT_CHARS],
    "A step's or signal's name": [MAX_NAME_CHARS],
    "A cluster's or process's name": [config.MAX_LABEL_BYTES],
    "One process's agent types, instances and subscriptions": [MAX_RECORD_BYTES],
    "A cluster's processes": [MAX_NODES],
    "A forwarder's processes": [DEFAULT_MAX_PEERS],
    "A line of a backup": [default_of(state.import_, "max_line") << 20],
}


async def echo(value):
    return value


class Maker(RoutedAgent):
    """Takes a message such as "steps 10", and ignores any other text."""

    text = ""

    @rpc
    async def on_order(self, message: str, ctx: MessageContext) -> str:
        match message.split():
            case ["response", size]:
                return "x" * int(size)
            case ["state", size]:
                self.text = "x" * int(size)
            case ["step", size]:
                await step("make", echo, "x" * int(size))
            case ["steps", count]:
                for number in range(int(count)):
                    await step(f"make-{number}", echo, TEN_KB)
            case ["children", count]:
                children = [await self.runtime.submit(TEN_KB, AgentId("maker", "2")) for _ in range(int(count))]
                for child in children:
                    await child.result()
            case ["signals", count]:
                for _ in range(int(count)):
                    await wait_for_signal("next")
        return ""

    async def save_state(self):
        return {"text": self.text}

    async def load_state(self, state):
        self.text = state["text"]


class CountingStore(MemoryRecordStore):
    written_bytes = 0

    async def transact(self, transactions):
        records = [write.record for one in transactions for write in one.writes if write.record]
        self.written_bytes += sum(len(record.key) + len(record.header) + len(record.body or b"") for record in records)
        return await super().transact(transactions)


async def caller_of_a_maker(wired, store):
    host = await wired.host(state=store, max_message_bytes=MESSAGE_BYTES)
    await Maker.register(host, "maker", lambda: Maker("Makes values"))
    await host.add_subscription(TypeSubscription(TOPIC.type, "maker"))
    caller = await wired.host(max_message_bytes=MESSAGE_BYTES)
    await caller.wait_for_agents("maker")
    return caller


async def run_job(runtime, message):
    job = await runtime.submit(message, AGENT)
    await job.result()


SIZES = [
    ("A call or an event", lambda runtime, size: runtime.send_message("x" * size, AGENT)),
    ("A response", lambda runtime, size: runtime.send_message(f"response {size}", AGENT)),
    (
        "A state, such as a conversation with its files",
        lambda runtime, size: runtime.send_message(f"state {size}", AGENT),
    ),
    ("A reminder's message, from another process", lambda runtime, size: runtime.remind(AGENT, "x" * size, in_s=60)),
    ("A job's message or part, or a durable event", lambda runtime, size: run_job(runtime, "x" * size)),
    (
        "A job's message or part, or a durable event",
        lambda runtime, size: runtime.publish_message("x" * size, TOPIC, durable=True),
    ),
    ("A job's result", lambda runtime, size: run_job(runtime, f"response {size}")),
    ("A step's result", lambda runtime, size: run_job(runtime, f"step {size}")),
]


def test_fixed_limits_are_those_of_the_code():
    fixed = {row: limit for row, limit in STATED.items() if row not in dict(SIZES)}
    assert fixed == CONSTANTS
    assert f"Up to {FULL_MESH_MAX} processes" in TEXT


@pytest.mark.parametrize(("row", "send"), SIZES)
async def test_value_passes_below_its_limit_and_raises_the_stated_error_above(wired, row, send):
    limit_bytes = STATED[row][0] * MESSAGE_BYTES / config.DEFAULT_MESSAGE_BYTES
    error = re.match(r"`(\w+)`", column("Beyond it")[row])[1]
    caller = await caller_of_a_maker(wired, MemoryRecordStore(RecordData()))
    await send(caller, int(0.98 * limit_bytes))
    with pytest.raises(getattr(errors, error)):
        await send(caller, int(1.02 * limit_bytes))


@pytest.mark.slow
@pytest.mark.parametrize("count", [10, 100])
@pytest.mark.parametrize("row", column("kB for 10"))
async def test_job_writes_what_the_page_says(wired, row, count):
    kind = row.split()[0].lower()
    store = CountingStore(RecordData())
    caller = await caller_of_a_maker(wired, store)
    store.written_bytes = 0
    job = await caller.submit(f"{kind} {count}", AGENT)
    if kind == "signals":
        for _ in range(count):
            await job.signal("next", TEN_KB)
    await job.result()
    assert_costs_are_stated(f"kB for {count}", {row: store.written_bytes / 1_000})
