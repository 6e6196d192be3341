"""How an event stream keeps its connection alive, and each way in which it ends. Time is virtual."""

import asyncio
import signal
from itertools import pairwise

import pytest
from sse_starlette.sse import AppStatus

from zmqagents.http.event_stream import PING_S, SEND_TIMEOUT_S, STOP_CHECK_S, STOP_GRACE_S, STOP_WRITE_S, EventStream

PING = b": ping\n\n"


class Client:
    """The server's side of ASGI, and the source of the events."""

    def __init__(self):
        self.events = asyncio.Queue()
        self.reading, self.left = asyncio.Event(), asyncio.Event()
        self.reading.set()
        self.bodies, self.times_s = [], []
        self.is_complete = self.is_source_closed = False

    def request(self, method="GET", **options):
        return asyncio.create_task(
            EventStream(self._source(), **options)({"method": method}, self._receive, self._send)
        )

    async def _source(self):
        try:
            while (event := await self.events.get()) is not None:
                if isinstance(event, BaseException):
                    raise event
                yield event
        finally:
            self.is_source_closed = True

    async def _receive(self):
        await self.left.wait()
        return {"type": "http.disconnect"}

    async def _send(self, message):
        assert not self.is_complete
        self.times_s.append(asyncio.get_running_loop().time())
        if message["type"] == "http.response.body":
            await self.reading.wait()
            self.bodies.append(message["body"])
            self.is_complete = not message.get("more_body")


@pytest.fixture
async def client(wired, monkeypatch):
    monkeypatch.setattr(AppStatus, "should_exit", False)
    tasks = asyncio.all_tasks()
    yield Client()
    assert asyncio.all_tasks() - tasks <= {asyncio.current_task()}


async def test_stream_is_never_silent_for_longer_than_the_keep_alive_interval(client):
    request = client.request()
    for pause_s in (1, 2.5, 7, 2):
        await asyncio.sleep(pause_s)
        client.events.put_nowait(b"event")
    client.events.put_nowait(None)
    await request
    assert client.bodies == [b"event", b"event", PING, PING, b"event", b"event", b""]
    assert max(later - earlier for earlier, later in pairwise(client.times_s)) <= PING_S + 0.01


@pytest.mark.parametrize("error", [LookupError(), ValueError(), asyncio.CancelledError()])
async def test_failed_stream_ends_with_its_cut_off(client, error):
    client.events.put_nowait(error)
    await client.request(cut_off=b"cut")
    assert (client.bodies, client.is_complete) == ([b"cut"], True)


@pytest.mark.parametrize("way", ["disconnect", "cancel"])
async def test_source_is_closed_when_the_request_ends(client, way):
    request = client.request(cut_off=b"cut")
    await asyncio.sleep(1)
    client.left.set() if way == "disconnect" else request.cancel()
    await asyncio.wait([request])
    assert (client.is_source_closed, client.bodies, request.cancelled()) == (True, [], way == "cancel")


@pytest.mark.parametrize("events", [0, 2])
async def test_stalled_reader_is_disconnected_and_holds_one_event(client, events):
    client.reading.clear()
    for _ in range(events):
        client.events.put_nowait(b"event")
    with pytest.raises(TimeoutError):
        await client.request()
    assert SEND_TIMEOUT_S <= asyncio.get_running_loop().time() - client.times_s[-1] <= SEND_TIMEOUT_S + 2 * PING_S
    assert (client.events.qsize(), client.is_source_closed) == (max(events - 1, 0), True)


@pytest.mark.parametrize(("cut_off", "grace_s"), [(b"", 0), (b"cut", STOP_GRACE_S)])
async def test_stream_ends_when_a_users_server_stops(client, monkeypatch, cut_off, grace_s):
    class Server:
        should_exit = True

        def handle_exit(self): ...

    monkeypatch.setattr(signal, "getsignal", lambda _: Server().handle_exit)
    await client.request(cut_off=cut_off)
    assert (client.bodies[-1], client.is_complete) == (cut_off, True)
    assert client.times_s[-1] - client.times_s[0] == pytest.approx(grace_s, abs=STOP_CHECK_S + 0.01)


async def test_stalled_reader_delays_a_stop_only_briefly(client):
    client.reading.clear()
    client.events.put_nowait(b"event")
    request = client.request()
    AppStatus.should_exit = True
    await asyncio.wait_for(request, 2 * STOP_CHECK_S + STOP_WRITE_S)
    assert not client.is_complete


async def test_stream_ends_in_good_order_when_the_stop_meets_a_write(client):
    client.reading.clear()
    client.events.put_nowait(b"event")
    request = client.request()
    AppStatus.should_exit = True
    asyncio.get_running_loop().call_later(2 * STOP_CHECK_S, client.reading.set)
    await request
    assert (client.bodies, client.is_complete) == ([b"event", b""], True)


async def test_head_request_opens_no_stream(client):
    await client.request("HEAD", cut_off=b"cut")
    assert (client.bodies, client.is_complete) == ([b""], True)
