"""A registration costs the same however many there are, and benchmarks/README.md says how much that is."""

import asyncio
import cProfile
import uuid
from contextlib import contextmanager
from types import SimpleNamespace
from unittest import mock

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.support.clusters import node_of
from tests.support.effort import soak
from tests.support.limits_page import TEXT, assert_costs_are_stated
from tests.twins.transport import Pipe
from zmqagents.protocol.wire import record_edits, records
from zmqagents.runtime.cluster.presence import FULL_BYTES


class Assistant(RoutedAgent):
    def __init__(self):
        super().__init__("Chats")

    @rpc
    async def on_text(self, message: str, ctx: MessageContext) -> str:
        return message


def new_session(agent_type):
    return AgentId(agent_type, str(uuid.uuid4()))


@contextmanager
def counting():
    """Counts the bytes of the records and edits that are encoded, those of all that is sent, and function calls."""
    counts = SimpleNamespace(encoded=0, sent=0, calls=0)
    write = records.write
    put = Pipe.put

    def writing(value):
        encoded = write(value)
        counts.encoded += len(encoded)
        return encoded

    def sending(pipe, parts):
        counts.sent += sum(map(len, parts))
        return put(pipe, parts)

    with (
        mock.patch.object(records, "write", writing),
        mock.patch.object(record_edits, "write", writing),
        mock.patch.object(Pipe, "put", sending),
        cProfile.Profile() as profile,
    ):
        yield counts
    counts.calls = sum(entry.callcount for entry in profile.getstats())


@pytest.mark.slow
@pytest.mark.parametrize("count", [100, 1_000, *soak(10_000)])
async def test_session_costs_what_the_page_says(wired, count):
    host = await wired.host(heartbeat_s=1)
    await Assistant.register(host, "keyed", Assistant)
    for _ in range(count):
        await Assistant().register_instance(host, new_session("assistant"))
    await wired.host(heartbeat_s=1)
    await Assistant().register_instance(host, new_session("assistant"))  # the peer divides the record into pages
    await host.send_message("Hello", new_session("keyed"))
    await asyncio.sleep(1)
    with counting() as with_key:
        await host.send_message("Hello", new_session("keyed"))
        await asyncio.sleep(1)
    with counting() as with_instance:
        await Assistant().register_instance(host, new_session("assistant"))
        await asyncio.sleep(1)
    measured = {
        "`register_instance`, kB encoded": with_instance.encoded / 1_000,
        "`register_instance`, kB sent to a peer": (with_instance.sent - with_key.sent) / 1_000,
        "A new key of a registered type, kB encoded": with_key.encoded / 1_000,
    }
    assert_costs_are_stated(f"Beside {count:,}", measured)
    room = FULL_BYTES * count / len(node_of(host).membership.own_encoded)
    assert room == pytest.approx(30_000, rel=0.15)
    assert "30,000 instances" in TEXT
