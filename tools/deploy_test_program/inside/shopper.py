"""A customer of the example's own agent, who uses its tool, its approval and its job."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from itertools import count
from typing import Any

from tools.chaos_program.day.people import POLL_S, Browser, VisitError


async def get_refund(customer: Browser, manager: Browser, order: int) -> None:
    """Have the order refunded, and return once its job has succeeded. Raises VisitError."""
    chat, turns = f"/conversations/support/order-{order}", count()

    async def say(text: str) -> Any:
        turn = f"{chat}/turns/{next(turns)}"
        await customer.request("PUT", turn, {"text": text})
        async with aclosing(customer.events(f"{turn}/events")) as events:
            done = await anext(data async for name, data in events if name == "done")
        if done["state"] != "succeeded":
            raise VisitError(f"{turn} has ended as {done}")
        return done["response"]

    async def look_up() -> str:
        return str((await say(f"Where is order {order}?"))["text"])

    if (reply := await look_up()) != f"Order {order} has been delivered.":
        raise VisitError(f"before its refund, the reply about order {order} is {reply!r}")
    [request] = (await say(f"Refund order {order}"))["requests"]
    await manager.request("POST", f"/approvals/{request['approval_id']}", {"answer": True})
    while (page := (await customer.request("GET", f"{chat}?last=0")).json())["requests"] or page["active_turn"]:  # noqa: ASYNC110
        await asyncio.sleep(POLL_S)
    while not (reply := await look_up()).endswith("succeeded."):
        if not reply.endswith(("queued.", "running.", "waiting.")):
            raise VisitError(f"after its approval, the reply about order {order} is {reply!r}")
        await asyncio.sleep(1)
