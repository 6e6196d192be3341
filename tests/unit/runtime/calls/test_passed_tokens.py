"""What a cancellation reaches if handlers pass ``ctx.cancellation_token`` to all that they send, as AutoGen's do."""

import asyncio

import pytest
from autogen_core import AgentId, CancellationToken, MessageContext, RoutedAgent, TopicId, event, rpc, type_subscription

from tests.support.clusters import eventually
from zmqagents import CallTimeoutError, step, wait_for_signal

FRONT, SHOP, STOCK = (AgentId(name, "default") for name in ("front", "shop", "stock"))
SUBSCRIBERS_S = 20  # longer than any caller waits


@pytest.fixture(autouse=True)
def log(monkeypatch):
    monkeypatch.setattr(Logging, "log", [])
    return Logging.log


async def model_call(seconds, token):
    await token.link_future(asyncio.ensure_future(asyncio.sleep(seconds)))


class Logging(RoutedAgent):
    log = None

    def __init__(self):
        super().__init__("Logs what it does")


class Front(Logging):
    @rpc
    async def on_order(self, message: str, ctx: MessageContext) -> None:
        await self.send_message(message, SHOP, cancellation_token=ctx.cancellation_token)


class Shop(Logging):
    @rpc
    async def on_order(self, message: str, ctx: MessageContext) -> None:
        await getattr(self, message)(ctx.cancellation_token)

    async def announce(self, token):
        await self.publish_message("order", TopicId("orders", "default"), cancellation_token=token)
        await model_call(60, token)

    async def withdraw(self, token):
        await self.publish_message("order", TopicId("orders", "default"), cancellation_token=token)
        await asyncio.sleep(1)
        token.cancel()

    async def reserve(self, token, wait=model_call):
        await self.send_message("reserve", STOCK, cancellation_token=token)
        try:
            await wait(60, token)
        finally:
            self.log.append(await self.send_message("release", STOCK, cancellation_token=token))

    async def reserve_unaware(self, token):
        await self.reserve(token, wait=asyncio.sleep)

    async def reserve_until_signal(self, token):
        await step("reserve", self.send_message, "reserve", STOCK)
        try:
            self.log.append(await wait_for_signal("go"))
        finally:
            await self.send_message("release", STOCK, cancellation_token=token)

    async def charge(self, token):
        self.log.append("began")
        try:
            await asyncio.wait_for(asyncio.sleep(60), 1)
        except TimeoutError:  # its context is a CancelledError
            await self.send_message("charge", STOCK, cancellation_token=token)


class Stock(Logging):
    @rpc
    async def on_request(self, message: str, ctx: MessageContext) -> str:
        await model_call(0.1, ctx.cancellation_token)
        self.log.append(message)
        return "done"


@type_subscription("orders")
class Packer(Logging):
    @event
    async def on_order(self, message: str, ctx: MessageContext) -> None:
        await self.publish_message(message, TopicId("parcels", "default"), cancellation_token=ctx.cancellation_token)


@type_subscription("parcels")
class Mailer(Logging):
    @event
    async def on_parcel(self, message: str, ctx: MessageContext) -> None:
        self.log.append("began")
        try:
            await model_call(SUBSCRIBERS_S, ctx.cancellation_token)
        except asyncio.CancelledError:
            self.log.append("cancelled")
        else:
            self.log.append("mailed")


@pytest.fixture
async def runtime(wired, tmp_path):
    return await wired.host(Front, Shop, Packer, Mailer, state=f"sqlite:{tmp_path / 'state.db'}", cancel_grace_s=2)


async def outcome_of_subscriber(log):
    await eventually(lambda: len(log) == 2, 2 * SUBSCRIBERS_S)
    return log[1]


async def give_up(runtime, order, log):
    call = asyncio.create_task(runtime.send_message(order, SHOP))
    await eventually(lambda: log)
    await asyncio.sleep(0.5)
    call.cancel()
    await asyncio.sleep(10)


@pytest.mark.parametrize("recipient", [SHOP, FRONT], ids=str)
async def test_chain_of_subscribers_outlasts_a_local_callers_timeout(runtime, log, recipient):
    with pytest.raises(CallTimeoutError):
        await runtime.send_message("announce", recipient, timeout_s=1)
    assert await outcome_of_subscriber(log) == "mailed"


async def test_chain_of_subscribers_outlasts_a_local_caller_that_is_cancelled(runtime, log):
    await give_up(runtime, "announce", log)
    assert await outcome_of_subscriber(log) == "mailed"


@pytest.mark.parametrize("recipient", [SHOP, FRONT], ids=str)
@pytest.mark.parametrize("is_remote", [False, True])
async def test_stop_button_ends_the_subscribers(wired, runtime, log, recipient, is_remote):
    caller, token = await wired.host() if is_remote else runtime, CancellationToken()
    call = asyncio.create_task(caller.send_message("announce", recipient, cancellation_token=token))
    await eventually(lambda: log)
    token.cancel()
    assert await outcome_of_subscriber(log) == "cancelled"
    assert call.cancelled()


@pytest.mark.parametrize("recipient", [SHOP, FRONT], ids=str)
async def test_cancelling_a_job_ends_its_subscribers(runtime, log, recipient):
    job = await runtime.submit("announce", recipient)
    await eventually(lambda: log)
    await job.cancel()
    assert await outcome_of_subscriber(log) == "cancelled"


async def test_handler_that_cancels_its_token_ends_its_subscribers(runtime, log):
    await runtime.send_message("withdraw", SHOP)
    assert await outcome_of_subscriber(log) == "cancelled"


@pytest.mark.parametrize("order", ["reserve", "reserve_unaware"])
@pytest.mark.parametrize("remote", [None, "caller", "stock"])
async def test_clean_up_call_is_made_and_awaited(wired, log, order, remote):
    runtime = await wired.host(Shop)
    other = await wired.host()
    await Stock.register(other if remote == "stock" else runtime, "stock", Stock)
    await give_up(other if remote == "caller" else runtime, order, log)
    assert log == ["reserve", "release", "done"]


async def test_handler_that_has_not_noticed_its_cancellation_makes_no_further_call(runtime, log):
    await Stock.register(runtime, "stock", Stock)
    await give_up(runtime, "charge", log)
    assert log == ["began"]


@pytest.mark.parametrize(
    ("end", "expected"), [("signal", ["reserve", "used", "release"]), ("cancel", ["reserve", "release"])]
)
async def test_job_cleans_up_when_it_ends_and_not_when_it_waits(runtime, log, end, expected):
    await Stock.register(runtime, "stock", Stock)
    job = await runtime.submit("reserve_until_signal", SHOP)
    await asyncio.sleep(60)
    await (job.signal("go", "used") if end == "signal" else job.cancel())
    await asyncio.sleep(60)
    assert log == expected
