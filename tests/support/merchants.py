"""For tests of the program ``merchant``."""

from autogen_core import AgentId

MERCHANT, WAREHOUSE = AgentId("merchant", "1"), AgentId("warehouse", "1")


async def start_merchant(cluster, launch, url, hosts=("merchant",), **settings):
    place = {"cluster": cluster.name, "discovery": "none", "listen": "loopback", "seeds": cluster.endpoints()}
    program = await launch("merchant", state=url, hosts=hosts, **place, **settings)
    await program.report("started")
    return program


async def began(program, count):
    """The next steps that it begins."""
    return [report["name"] for report in await program.all_reports("began", count)]


async def remaining_steps(program):
    """Stop it, and return the steps that it has begun besides those that ``began`` has returned."""
    await program.stop()
    return [report["name"] for report in program._reports if report["what"] == "began"]
