"""The commands of examples/deploy work with the arguments and environments in its files."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.deploy.files import DEPLOY, Probe, compose_containers, manifest_containers
from tests.deploy.pods import Site, new_site
from tests.deploy.stories import answers, meet_at_forwarders, meet_without_forwarders, named, serves_http, start_ready
from tests.integration.clusters import eventually, within

pytestmark = pytest.mark.integration


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    async with new_site(Site(tmp_path)) as site:
        yield site


async def test_pods_meet_at_two_forwarders_behind_one_name(site: Site) -> None:
    await meet_at_forwarders(site)


@pytest.mark.soak
async def test_pods_meet_without_forwarders_behind_one_name(site: Site) -> None:
    await meet_without_forwarders(site)


async def test_services_of_the_compose_file_work_together(site: Site) -> None:
    containers = list(compose_containers())
    for name in ("forwarder-1", "forwarder-2"):
        await start_ready(site, named(containers, name), site.give(name, 1))
    await site.start_store()
    workers = await start_ready(site, named(containers, "worker"), site.give("worker", 2))
    labels = {json.loads((await pod.get(Probe(path="/readyz", port=8080)))[1])["workers"][0]["id"] for pod in workers}
    assert await answers(site, named(containers, "caller")) == labels
    await serves_http(site, named(containers, "server"))
    await within(site.stop())


async def test_replacements_of_killed_workers_recover_their_state(site: Site) -> None:
    containers = list(manifest_containers(DEPLOY / "kubernetes" / "brokerless.yaml"))
    await site.start_store()
    for times in (1, 2):
        workers = await start_ready(site, named(containers, "worker-brokerless"), site.give("worker-brokerless", 2))
        assert len(await answers(site, named(containers, "caller-brokerless"), times)) == 2
        await site.kill(workers)


async def test_worker_is_ready_and_served_once_it_reaches_a_forwarder(site: Site) -> None:
    worker = named(list(manifest_containers(DEPLOY / "kubernetes" / "worker.yaml")), "worker")
    ready, alive = worker.probes
    [forwarder] = manifest_containers(DEPLOY / "kubernetes" / "forwarder.yaml")
    forwarders = site.give("forwarder", 2)
    await site.start_store()
    [address] = site.give("worker", 1)
    pod = await site.start(worker, address, "worker-0")
    await pod.until(alive)
    assert (await pod.get(ready))[0] == 503
    await eventually(lambda: "no forwarder is reachable" in pod.program.stderr)
    assert (await pod.passes(alive), await pod.passes(ready)) == (True, False)
    await start_ready(site, forwarder, forwarders[:1])
    await pod.until(ready)
    await serves_http(site, *manifest_containers(DEPLOY / "kubernetes" / "server.yaml"))
    await within(site.stop())
