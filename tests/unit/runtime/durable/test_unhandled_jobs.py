"""A job fails if no handler accepts it. AutoGen would ignore it, and it would seem to succeed."""

from dataclasses import dataclass

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, event, rpc
from autogen_core.exceptions import CantHandleException

from tests.support.clusters import within

SHOP = AgentId("shop", "1")


@dataclass
class Order:
    euros: int


@dataclass
class Review:
    stars: int


@dataclass
class Complaint:
    text: str


class Shop(RoutedAgent):
    def __init__(self):
        super().__init__("Takes orders that are not free")

    @rpc(match=lambda message, ctx: message.euros > 0)
    async def on_order(self, message: Order, ctx: MessageContext) -> None:
        pass

    @event
    async def on_review(self, message: Review, ctx: MessageContext) -> None:
        pass

    @rpc
    async def on_text(self, message: str, ctx: MessageContext) -> None:
        await self.on_message(Complaint(message), ctx)
        await self.send_message(Complaint(message), AgentId("shop", "2"))


class Lenient(Shop):
    async def on_unhandled_message(self, message, ctx):
        await super().on_unhandled_message(message, ctx)


class OwnRouter(Shop):
    async def on_message_impl(self, message, ctx):
        return await super().on_message_impl(message, ctx)


@pytest.mark.parametrize("is_remote", [False, True])
@pytest.mark.parametrize(
    ("message", "advice"), [(Complaint("late"), "add a method"), (Order(0), "match="), (Review(5), "@event")]
)
async def test_job_that_no_handler_accepts_fails(wired, start_host, is_remote, message, advice):
    host = await start_host(Shop)
    job = await (await wired.host() if is_remote else host).submit(message, SHOP)
    text = f"agent type 'shop' accepts this job's {type(message).__name__}: .*{advice}"
    with pytest.raises(CantHandleException, match=text):
        await within(job.result())
    assert (await job.status()).state == "failed"


@pytest.mark.parametrize("message", [Order(1), "its own messages have no handler"])
async def test_accepted_job_succeeds_with_none(start_host, message):
    job = await (await start_host(Shop)).submit(message, SHOP)
    assert await within(job.result()) is None


@pytest.mark.parametrize("cls", [Lenient, OwnRouter])
async def test_agent_with_its_own_dispatch_accepts_any_job(start_host, cls):
    job = await (await start_host(cls)).submit(Complaint("late"), AgentId(cls.__name__.lower(), "1"))
    assert await within(job.result()) is None
