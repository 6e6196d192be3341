"""C# reads the parts of a Python agent's response."""

import asyncio

from autogen_core import MessageContext, RoutedAgent, rpc

from tests.dotnet.programs import MARKS
from tests.support.agents import agent
from tests.support.clusters import eventually, instance_of, within
from tests.support.messages import Number, Text
from zmqagents import idempotent, send_part

pytestmark = MARKS

LARGE = 3 << 20  # sent in pieces


class Writer(RoutedAgent):
    def __init__(self):
        super().__init__("streams what it is asked for")
        self.sent = 0
        self.cancellations = 0

    @idempotent
    @rpc
    async def on_text(self, message: Text, ctx: MessageContext) -> Number:
        try:
            for word in message.content.split():
                if word == "fail":
                    raise KeyError("no more")
                if word == "wait":
                    await asyncio.Event().wait()
                for part in {"many": map(str, range(1000)), "large": ["x" * LARGE], "number": [1]}.get(word, [word]):
                    await send_part(part)
                    self.sent += 1
        except asyncio.CancelledError:
            self.cancellations += 1
            raise
        return Number(self.sent)


async def test_parts_arrive_in_order_before_the_answer_or_the_error(cluster, start_service):
    await cluster.host(Writer)
    service = await start_service()

    await service.ask("open", type="writer", content="a large b large", padding=LARGE)
    assert await service.ask("read", count=3) == ["a", f"{LARGE} letters", "b"]
    assert await service.ask("answer") == "InvalidOperationException: read all parts before the answer"
    assert await service.ask("read", count=9) == [f"{LARGE} letters"]
    assert await service.ask("answer") == 4

    await service.ask("open", type="writer", content="large fail")
    assert await service.ask("read", count=1) == [f"{LARGE} letters"]
    assert (await service.ask("read", count=1)).startswith("RemoteException: KeyError")


async def test_slow_reader_pauses_the_handler_and_nothing_else(cluster, start_service):
    python = await cluster.host(Writer)
    service = await start_service()

    await service.ask("open", type="writer", content="many")
    assert await service.ask("read", count=1) == ["0"]
    writer = instance_of(python, "writer/a")
    await eventually(lambda: writer.sent > 50)
    for _ in range(10):
        assert await within(python.send_message("other", agent("orders"))) == "archive"
    assert writer.sent < 200
    assert await service.ask("read", count=2000) == [str(n) for n in range(1, 1000)]
    assert await service.ask("answer") == 1000


async def test_each_way_to_end_a_stream_cancels_its_handler(cluster, start_service):
    python = await cluster.host(Writer)
    service = await start_service()

    async def begin(content, **options):
        await service.ask("open", type="writer", content=f"a {content} wait", **options)
        assert await service.ask("read", count=1) == ["a"]

    await begin("large large")
    writer = instance_of(python, "writer/a")
    await service.ask("leave")
    await eventually(lambda: writer.cancellations == 1)

    await begin("many")
    await service.ask("cancel")
    assert (await service.ask("read", count=1)).startswith("OperationCanceledException")
    await eventually(lambda: writer.cancellations == 2)

    await begin("number")
    assert (await service.ask("read", count=1)).startswith("SerializationException")
    await eventually(lambda: writer.cancellations == 3)

    await begin("", timeout_s=1)
    assert (await service.ask("read", count=1)).startswith("CallTimeoutException")
    await eventually(lambda: writer.cancellations == 4)


async def test_idempotent_call_is_not_repeated_after_a_part(cluster, start_service):
    first = await cluster.host(Writer, drain_timeout_s=0.1)
    service = await start_service()
    await service.ask("open", type="writer", content="a wait")
    assert await service.ask("read", count=1) == ["a"]

    await cluster.host(Writer)
    await within(first.close())
    assert (await service.ask("read", count=1)).startswith("PeerLostException")


async def test_csharp_handler_streams_only_its_answer(cluster, start_service):
    python = await cluster.host()
    await start_service()

    async with python.stream(Number(1), agent("till")) as parts:
        assert [part async for part in parts] == []
        assert await within(parts.answer()) == Number(1)
