"""Makes one attempt at a graph's turn for each command."""

import asyncio

from tests.compatibility.graph_turns import make_attempt
from tests.integration.programs.reporting import Commands, report


async def main():
    commands = Commands()
    while "graph" in (command := await commands.next()):
        report("attempt", value=await make_attempt(command["graph"], command["attempt"], command["settings"]))


if __name__ == "__main__":
    asyncio.run(main())
