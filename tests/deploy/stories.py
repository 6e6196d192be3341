"""Scenarios for a cluster deployed from the manifests of examples/deploy, wherever its pods run."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Sequence

import httpx

from tests.deploy.files import DEPLOY, Container, manifest_containers
from tests.deploy.pods import TOKEN, Pod, Site
from tests.integration.clusters import DEADLINE_S, within


def named(containers: Sequence[Container], name: str) -> Container:
    [found] = [container for container in containers if container.name == name]
    return found


async def start_ready(site: Site, container: Container, addresses: Sequence[str]) -> list[Pod]:
    """A pod at each of the addresses."""
    pods = [await site.start(container, address, f"{container.name}-{n}") for n, address in enumerate(addresses)]
    for pod in pods:
        await pod.ready()
        for probe in container.probes:
            assert await pod.passes(probe), f"{container}: {probe}"
    return pods


async def answers(site: Site, container: Container, times: int = 1) -> set[str]:
    """Run the caller for the nth time, and return who responded."""
    [address] = site.names.get("caller") or site.give("caller", 1)
    *lines, last = await site.finish(container, address, "caller-0")
    assert last == f"caller: customer 39 has asked {times} times by now"
    told = [re.fullmatch(r"caller: (\S+) has answered (\d+) of 40 questions", line) for line in lines]
    counts = {one[1]: int(one[2]) for one in told if one is not None}
    assert (len(counts), sum(counts.values())) == (len(lines), 40)
    return set(counts)


async def serves_http(site: Site, container: Container) -> None:
    """Start the HTTP server, and call a worker through it."""
    [pod] = await start_ready(site, container, site.give("server", 1))
    url, headers = f"http://{pod.address}:{site.port(8000)}/agents/worker/a/calls/Ask", {"host": "localhost"}
    async with httpx.AsyncClient(headers=headers, timeout=DEADLINE_S, trust_env=False) as client:
        assert (await client.post(url, json={"text": "hello"})).status_code == 401
        client.headers["authorization"] = f"Bearer {TOKEN}"
        until = asyncio.get_running_loop().time() + DEADLINE_S
        while (response := await client.post(url, json={"text": "hello"})).status_code == 503:
            assert asyncio.get_running_loop().time() < until, "the server finds no worker"
            await asyncio.sleep(0.1)
    assert response.json()["text"] == "HELLO"


async def until_attached(pod: Pod, count: int) -> None:
    """Return once a forwarder says that so many processes are attached; they are ready when one forwarder has them."""
    loop = asyncio.get_running_loop()
    until = loop.time() + DEADLINE_S
    while not (body := (await pod.get(pod.container.probes[0]))[1]) or json.loads(body)["attached"] != count:
        assert loop.time() < until, f"not {count} processes are attached: {body}"
        await asyncio.sleep(0.05)


async def meet_at_forwarders(site: Site) -> None:
    """Two forwarders, two workers and a caller."""
    kubernetes = DEPLOY / "kubernetes"
    [forwarder] = manifest_containers(kubernetes / "forwarder.yaml")
    rest = list(manifest_containers(kubernetes / "worker.yaml"))
    await site.start_store()
    forwarders = await start_ready(site, forwarder, site.give("forwarder", 2))
    await start_ready(site, named(rest, "worker"), site.give("worker", 2))
    for one in forwarders:
        await until_attached(one, 2)
    assert await answers(site, named(rest, "caller")) == {"worker-0-1", "worker-1-1"}
    await within(site.stop(), DEADLINE_S)


async def meet_without_forwarders(site: Site) -> None:
    """Two workers and a caller."""
    containers = list(manifest_containers(DEPLOY / "kubernetes" / "brokerless.yaml"))
    await site.start_store()
    await start_ready(site, named(containers, "worker-brokerless"), site.give("worker-brokerless", 2))
    who = await answers(site, named(containers, "caller-brokerless"))
    assert who == {"worker-brokerless-0-1", "worker-brokerless-1-1"}
    await within(site.stop(), DEADLINE_S)
