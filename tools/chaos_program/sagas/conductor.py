"""One run of the sagas, with the workers and the faults of the pipeline's mode ``crashes``."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import cast

from autogen_core import AgentId
from autogen_core.exceptions import UndeliverableException

from tools.chaos_program.journal import read
from tools.chaos_program.pipeline.conductor import Conductor
from tools.chaos_program.pipeline.modes import Crashes
from tools.chaos_program.pipeline.stages import RESEND_S, Work
from tools.chaos_program.sagas.audit import audit_steps, effects_in, wrong_effects
from tools.chaos_program.sagas.shop import SHOP, Order
from zmqagents import JobFinishedError, ZmqAgentsError
from zmqagents.runtime.durable.core.message import DurableMessage, Kind, decode_body
from zmqagents.runtime.durable.core.transitions import CLEANUP_FAILED
from zmqagents.runtime.durable.store.storage import MessageStore
from zmqagents.runtime.schema import key_of

logger = logging.getLogger("chaos")

CANCELLED_SHARE = 0.35
SAGA_S = 4.0  # about as long as one takes without faults, so that a cancellation may find it anywhere
BACKOFFS_S = 0.05, 0.05, 2.1  # the last one suspends the job


class Sagas(Crashes):
    """Its items are orders."""

    items_per_s = 4.0

    def create_item(self, number: int) -> Work:
        """See Mode."""
        draw = self.item_random
        order = Order(number, str(number % self.keys), "job", [draw.uniform(0.05, 0.5), draw.choice(BACKOFFS_S)])
        if draw.random() < 0.5:
            order.approve_after_s = draw.uniform(0, SAGA_S / 2)
        if draw.random() < CANCELLED_SHARE:
            order.cancel_after_s = draw.uniform(0, SAGA_S)
            if order.approve_after_s is not None:  # or few cancellations would find their job suspended
                order.approve_after_s += order.cancel_after_s
        return order


class SagaConductor(Conductor):
    """The store only says whether a job has ended, and how. What it has done is read from files."""

    runs_sagas = True

    async def enter(self, work: Work) -> None:
        """Submit the order, and then approve or cancel it."""
        order = cast("Order", work)
        shop = AgentId(SHOP, order.key)
        job = self.client.job(shop, order.job_id)
        await _until_accepted(0, partial(self.client.submit, order, shop, job_id=order.job_id))
        await asyncio.gather(
            _until_accepted(order.approve_after_s, partial(job.signal, "approval", signal_id="approval")),
            _until_accepted(order.cancel_after_s, partial(job.cancel, children=True)),
        )

    async def problems_of(self, items: Sequence[Work]) -> list[str]:
        """See Conductor."""
        orders = cast("Sequence[Order]", items)
        records = MessageStore(self.auditor)
        jobs = [await records.get(key_of(f"{SHOP}/{order.key}", Kind.JOB, order.job_id)) for order in orders]
        effects = effects_in(self.folder)  # after the jobs, so that those of a finished one are complete
        problems = audit_steps(read(self.folder)).broken
        for order, job in zip(orders, jobs, strict=True):
            if job is None or job.is_pending:
                problems.append(f"order {order.number} has not finished")
            elif job.state == "cancelled" and order.cancel_after_s is not None:
                problems += wrong_effects(order.number, effects[order.number], "cancelled")
            elif (result := decode_body(job.body or b"").result) is not None:
                problems += wrong_effects(order.number, effects[order.number], result[2].decode().strip('"'))
            else:
                problems.append(f"order {order.number} is {job.state}: {job.error}")
        return problems

    def has_ended_well(self, message: DurableMessage) -> bool:
        """Children also fail, if the warehouse is out of stock."""
        error = message.error or ""
        if message.state == "failed":
            return not message.dead and error.startswith(LookupError.__name__)
        return not message.is_pending and not error.startswith(CLEANUP_FAILED)

    def summary(self) -> str:
        """See Conductor."""
        effects = effects_in(self.folder).values()
        counts = Counter(effect for of_order in effects for effect in of_order)
        entries = list(read(self.folder))
        cleanups = len({entry["order"] for entry in entries if entry["step"] == "undo"})
        steps = audit_steps(entries)
        return (
            f"{len(self.items):,} orders: {counts['ship']:,} shipped, {counts['refund']:,} refunded, {cleanups:,}"
            f" clean-ups; {steps.runs:,} runs of steps, of which {steps.repeats:,} repeated one that was cut off"
        )


async def _until_accepted(delay_s: float | None, request: Callable[[], Awaitable[object]]) -> None:
    """Without a delay, the request is not made."""
    while delay_s is not None:
        await asyncio.sleep(delay_s)
        try:
            await request()
        except JobFinishedError:
            return
        except (ZmqAgentsError, UndeliverableException) as error:
            logger.info("a request was not accepted: %r", error)
            delay_s = RESEND_S
        else:
            return
