"""A teller: a process that hosts nothing, gives orders to accounts and publishes events, until it is told to rest.

No fault ends a teller, so its journal tells of each call that it made how that ended.
"""

from __future__ import annotations

import asyncio
import random
from typing import Any

from autogen_core import AgentId

from tests.integration.programs.reporting import SETTINGS, Commands, report
from tools.chaos_program.bank import ACCOUNT, SHEETS, Press, Receipt, Statement, Transfer
from tools.chaos_program.journal import Journal
from tools.chaos_program.logs import log_with_names
from zmqagents import DeadLetter, ZmqAgentRuntime

ACCOUNTS = 60
CALLERS = 16  # that each wait for their answer before the next order
PAUSE_S = 0.05  # on average between two orders of one caller
LONG_S = 3.0  # the longest that a handler holds an order
LARGE_BYTES = 24 << 20


class Teller:
    """Gives random orders; the same seed gives the same ones."""

    def __init__(self, runtime: ZmqAgentRuntime, journal: Journal, seed: int) -> None:
        self._runtime = runtime
        self._journal = journal
        self._seed = seed
        self.resting = False

    async def call(self, number: int) -> None:
        """Order after order."""
        orders = 0
        random_ = random.Random(f"{self._seed}/{self._journal.name}/{number}")
        while not self.resting:
            orders += 1
            order = f"{self._journal.name}/{number}/{orders}"
            account, other = (str(key) for key in random_.sample(range(ACCOUNTS), 2))
            await self._order(account, _make_order(random_, order, other), random_)
            await asyncio.sleep(random_.uniform(0, 2 * PAUSE_S))

    async def _order(self, account: str, message: Transfer | Statement, random_: random.Random) -> None:
        timeout_s = random_.choice([0.3, 2.0]) if random_.random() < 0.05 else None
        self._journal.write("asked", order=message.order, account=account, timeout_s=timeout_s)
        outcome = "answered"
        try:
            answer = await self._runtime.send_message(message, AgentId(ACCOUNT, account), timeout_s=timeout_s)
            if isinstance(answer, Receipt) and answer.failed:
                outcome = f"answered, {answer.failed} on the way"
            elif answer.order != message.order or (isinstance(message, Statement) and answer != message):
                outcome = "answered with what belongs to another call"
        except BaseException as error:  # noqa: BLE001 - the audit says which may come
            outcome = type(error).__name__
            self._journal.write("raised", order=message.order, text=str(error)[:500])
        self._journal.write("ended", order=message.order, outcome=outcome)

    async def publish(self, sheet: int, press: Press) -> None:
        """Event after event, in order."""
        random_ = random.Random(f"{self._seed}/{self._journal.name}/press {sheet}")
        while not self.resting:
            await self._runtime.publish_message(*press.next(sheet))
            await asyncio.sleep(random_.uniform(0, 2 * PAUSE_S))


def _make_order(random_: random.Random, order: str, other: str) -> Transfer | Statement:
    if random_.random() < 0.01:
        return Statement(order, "x" * random_.randrange(LARGE_BYTES))
    hold_s = random_.uniform(0, LONG_S) if random_.random() < 0.05 else 0.0
    return Transfer(order, other, random_.randrange(100), hold_s, confirmed=random_.random() < 0.5)


async def main() -> None:
    """Join, work, rest when told to, and leave."""
    commands = Commands()
    journal = Journal(SETTINGS.pop("folder"), SETTINGS.pop("life"))
    seed: int = SETTINGS.pop("seed")

    def on_dead_letter(letter: DeadLetter) -> None:
        journal.write("dead", recipient=letter.recipient, reason=letter.reason)

    settings: dict[str, Any] = SETTINGS
    runtime = ZmqAgentRuntime(on_dead_letter=on_dead_letter, **settings)
    await runtime.start()
    await runtime.wait_for_agents(ACCOUNT, 2, 30)
    report("started")
    teller = Teller(runtime, journal, seed)
    press = Press(journal)
    work = [teller.call(number) for number in range(CALLERS)] + [teller.publish(at, press) for at in range(SHEETS)]
    working = asyncio.gather(*work)
    await commands.next()
    teller.resting = True
    await working
    await runtime.stop_when_idle()
    report("rested")


if __name__ == "__main__":
    log_with_names()
    asyncio.run(main())
