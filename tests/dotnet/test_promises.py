"""The project's promises, checked in the same way for a Python agent and for both kinds of C# agent.

The table in docs/reference/csharp.md is the expected result. A promise that it denies is run too, and has to fail.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest
from autogen_core import CancellationToken, TopicId
from google.protobuf.wrappers_pb2 import StringValue
from opentelemetry.sdk.trace import TracerProvider

from tests.dotnet.ledgers import Site, new_site
from tests.dotnet.programs import MARKS
from tests.support.clusters import eventually, within
from tests.support.forwarders import new_lab
from tests.support.ledgers import Act, Note, NoteSerializer, ledger
from tests.support.processes import ROOT, Program
from tests.support.timeouts import DEADLINE_S
from zmqagents import CallTimeoutError, PeerLost, StateError

PYTHON, ROUTED, DURABLE = KINDS = ("Python agent", "C# `RoutedAgent`", "C# `DurableAgent`")
KEYS = [f"key-{number}" for number in range(40)]

pytestmark = [*MARKS, pytest.mark.slow]


class Deployment:
    """The hosts of one kind of ledger."""

    def __init__(self, site: Site, kind: str) -> None:
        self.site = site
        self.kind = kind
        self.hosts: list[Program] = []
        self.tracing = TracerProvider()

    async def start(self, hosts: int) -> None:
        caller = await self.site.start_caller(tracer_provider=self.tracing)
        caller.add_message_serializer(NoteSerializer())
        sidecars = [self.site.python("sidecar")] if self.kind == DURABLE else []
        await asyncio.gather(*sidecars, *(self.add_host() for _ in range(hosts)))
        await caller.wait_for_agents("ledger", timeout_s=DEADLINE_S)

    async def add_host(self) -> None:
        agent = "durable" if self.kind == DURABLE else "routed"
        self.hosts.append(await (self.site.python("ledger") if self.kind == PYTHON else self.site.sharp(agent)))
        await eventually(lambda: self.known() == {host.name for host in self.hosts})

    def known(self) -> set[str]:
        """The names of the hosts that the caller knows."""
        peers = self.site.caller.peers()
        return {peer.instance_id for peer in peers if peer.agent_types and not peer.instance_id.startswith("sidecar")}

    async def host_of(self, key: str) -> Program:
        name = await self.site.ask("where", key=key)
        return next(host for host in self.hosts if host.name == name)

    async def ask_all(self, verb: str, prefix: str) -> set[str]:
        return set(await asyncio.gather(*(self.site.ask(verb, "x", key=prefix + key) for key in KEYS)))


async def calls(deployed: Deployment) -> None:
    assert [await deployed.site.ask("add", text, key="calls") for text in "ab"] == ["1", "2"]


async def events(deployed: Deployment) -> None:
    for text in "abc":
        await deployed.site.caller.publish_message(Act("add", text), TopicId("acts", "events"))
    await deployed.site.reads("a,b,c", key="events")


async def deadlines(deployed: Deployment) -> None:
    host = await deployed.host_of("deadlines")
    with pytest.raises(CallTimeoutError):
        await deployed.site.ask("hang", key="deadlines", timeout_s=1.0)
    await host.report("hangs")
    await host.report("cancelled")


async def cancellation(deployed: Deployment) -> None:
    host, token = await deployed.host_of("stop"), CancellationToken()
    call = asyncio.create_task(deployed.site.ask("hang", key="stop", cancellation_token=token))
    await host.report("hangs")
    token.cancel()
    await asyncio.wait([call])
    assert call.cancelled()
    await host.report("cancelled")


async def errors(deployed: Deployment) -> None:
    with pytest.raises(ValueError, match="it failed"):
        await deployed.site.ask("fail", key="errors")


async def protobuf(deployed: Deployment) -> None:
    response = await within(deployed.site.caller.send_message(StringValue(value="tea"), ledger("ann")))
    assert response == StringValue(value="tea!")


async def versioned_serializer(deployed: Deployment) -> None:
    for version in (1, 2):
        response = await within(deployed.site.caller.send_message(Note("tea", version), ledger("ann")))
        assert response == Note(f"tea of version {version}", 2)


async def traces(deployed: Deployment) -> None:
    with deployed.tracing.get_tracer("test").start_as_current_span("order") as span:
        job = await deployed.site.caller.submit(Act("trace"), ledger("ann")) if deployed.kind != ROUTED else None
        seen = {await deployed.site.ask("trace"), *([await within(job.result())] if job else [])}
    assert seen == {f"{span.get_span_context().trace_id:032x}"}


async def balancing(deployed: Deployment) -> None:
    assert await deployed.ask_all("where", "spread-") == {host.name for host in deployed.hosts}


async def repeated_id(deployed: Deployment) -> None:
    assert [await deployed.site.ask("add", key="once", message_id="order-1") for _ in range(2)] == ["1", "1"]


async def jobs(deployed: Deployment) -> None:
    try:
        job = await within(deployed.site.caller.submit(Act("add"), ledger("jobs")))
    except StateError as error:
        raise AssertionError(error) from error
    assert await within(job.result()) == "1"


async def rolling_restart(deployed: Deployment) -> None:
    await deployed.ask_all("add", "rolled-")
    for _ in list(deployed.hosts):
        await deployed.add_host()
        await deployed.hosts.pop(0).stop()
    assert await deployed.ask_all("read", "rolled-") == {"x"}


async def kill(deployed: Deployment) -> None:
    await deployed.ask_all("add", "killed-")
    victim = await deployed.host_of("killed-" + KEYS[0])
    deployed.hosts.remove(victim)
    await victim.end()
    await eventually(lambda: victim.name not in deployed.known())

    async def read() -> set[str] | None:
        try:
            return await deployed.ask_all("read", "killed-")
        except PeerLost:  # a sidecar has not noticed the kill yet
            return None

    assert (await read() or await read()) == {"x"}


async def discovery(deployed: Deployment) -> None:
    deployed.site.network["discovery"] = "mdns"
    await deployed.start(hosts=1)
    await calls(deployed)


async def forwarder(deployed: Deployment) -> None:
    async with new_lab() as lab:
        relay = await lab.forwarder(cluster=deployed.site.cluster.name)
        deployed.site.network["broker_url"] = relay.endpoints[0]
        deployed.site.for_sharps["listen"] = "none"  # so there is no other way to them
        await deployed.start(hosts=1)
        await calls(deployed)
        await deployed.site.caller.stop()


Check = Callable[[Deployment], Awaitable[None]]
ON_TWO_HOSTS: dict[str, Check] = {
    "Calls": calls,
    "Events": events,
    "Deadlines": deadlines,
    "Cancellation": cancellation,
    "Errors": errors,
    "Protobuf": protobuf,
    "A versioned serializer": versioned_serializer,
    "Traces": traces,
    "Keys are spread over the hosts": balancing,
    "A repeated message id has one effect": repeated_id,
    "Jobs": jobs,
    "State survives a rolling restart": rolling_restart,
    "State survives a kill": kill,
}
ON_OTHER_NETWORKS: dict[str, Check] = {"Discovery by mDNS": discovery, "A forwarder": forwarder}


def manual() -> dict[str, dict[str, bool]]:
    """Whether the manual makes each promise, by kind of agent."""
    text = (ROOT / "docs/reference/csharp.md").read_text(encoding="utf-8")
    [table] = re.findall(r"^\| Promise .*?\n\n", text, flags=re.MULTILINE | re.DOTALL)
    (_, *kinds), _, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in table.strip().splitlines())
    return {kind: {row[0]: row[1 + i].startswith("yes") for row in rows} for i, kind in enumerate(kinds)}


@pytest.fixture(params=KINDS, ids=["python", "routed", "durable"])
async def deployed(request, tmp_path_factory, tmp_path) -> AsyncIterator[Deployment]:
    async with new_site(tmp_path_factory, tmp_path) as site:
        yield Deployment(site, request.param)


def test_manual_lists_every_promise_for_every_kind_of_agent() -> None:
    promises = ON_TWO_HOSTS.keys() | ON_OTHER_NETWORKS.keys()
    assert {kind: cells.keys() for kind, cells in manual().items()} == dict.fromkeys(KINDS, promises)


async def test_agent_keeps_the_promises_of_the_manual_and_no_others(deployed: Deployment) -> None:
    await deployed.start(hosts=2)
    for promise, check in ON_TWO_HOSTS.items():
        if manual()[deployed.kind][promise]:
            await check(deployed)
        else:
            with pytest.raises(AssertionError):
                await check(deployed)


@pytest.mark.parametrize("promise", ON_OTHER_NETWORKS)
async def test_agent_is_reached_without_seeds(deployed: Deployment, promise: str) -> None:
    assert manual()[deployed.kind][promise]
    await ON_OTHER_NETWORKS[promise](deployed)
