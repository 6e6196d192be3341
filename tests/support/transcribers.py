"""A ``least_loaded`` type with one slot, whose hosts append each run to one file."""

import asyncio
from pathlib import Path

from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from zmqagents import PeerLost, concurrency, placement


@placement("least_loaded")
@concurrency(per_process=1)
class Transcriber(RoutedAgent):
    """Responds with the name of its host. The host "broken" raises instead."""

    def __init__(self, host, takes_s, log):
        super().__init__(host)
        self.host, self.takes_s, self.log = host, takes_s, Path(log)

    @rpc
    async def on_file(self, message: str, ctx: MessageContext) -> str:
        with self.log.open("a") as log:
            log.write(f"{message}\n")
        if self.host == "broken":
            raise ArithmeticError("no GPU")
        await asyncio.sleep(self.takes_s)
        return self.host


def runs_in(log):
    """The messages whose handlers have started, in order."""
    return log.read_text().split() if log.exists() else []


async def burst(runtime, names):
    """Send the names at once, as jobs if they begin with "job". Returns the host of each, or "lost"."""

    async def run(name):
        agent = AgentId("transcriber", name)
        if name.startswith("job"):
            return await (await runtime.submit(name, agent)).result()
        try:
            return await runtime.send_message(name, agent)
        except PeerLost:
            return "lost"
        except ArithmeticError:
            return "broken"

    return await asyncio.gather(*map(run, names))


async def launch_transcriber(launch, cluster, **settings):
    """Start a process. ``hosted`` has the arguments of its agents; without it, the process only calls."""
    place = {"cluster": cluster.name, "discovery": "none", "listen": "loopback", "seeds": cluster.endpoints()}
    program = await launch("transcriber", **place, **settings)
    await program.report("started")
    return program
