"""A branch of the bank: a process that hosts accounts and the ledger until SIGTERM, or until it is killed."""

from __future__ import annotations

import asyncio
import time

from tests.integration.programs.reporting import SETTINGS, Commands, report
from tools.chaos_program.bank import ACCOUNT, LEDGER, Account, Ledger, Press
from tools.chaos_program.journal import Journal
from tools.chaos_program.logs import log_with_names
from zmqagents import DeadLetter, ZmqAgentRuntime

DRAIN_S = 30.0  # handlers wait for branches that compute for up to 8 s, one after the other: none may be cut off


async def main() -> None:
    """Serve, and hold up the event loop when told to."""
    commands = Commands()
    journal = Journal(SETTINGS.pop("folder"), SETTINGS.pop("life"))
    press = Press(journal)

    def on_dead_letter(letter: DeadLetter) -> None:
        journal.write("dead", recipient=letter.recipient, reason=letter.reason)

    runtime = ZmqAgentRuntime(on_dead_letter=on_dead_letter, drain_timeout_s=DRAIN_S, **SETTINGS)
    await Account.register(runtime, ACCOUNT, lambda: Account(journal, press))
    await Ledger.register(runtime, LEDGER, lambda: Ledger(journal))
    await runtime.start()
    obeying = asyncio.create_task(_obey(commands))
    stopped = asyncio.create_task(runtime.wait_until_stopped())
    await asyncio.sleep(0)  # SIGTERM is waited for from here on
    report("started")
    await stopped
    journal.write("left")
    obeying.cancel()


async def _obey(commands: Commands) -> None:
    while True:
        command = await commands.next()
        time.sleep(command["seconds"])  # noqa: ASYNC251 - a handler that computes is what this stands for


if __name__ == "__main__":
    log_with_names()
    asyncio.run(main())
