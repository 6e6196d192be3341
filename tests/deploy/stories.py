"""The scenario for a cluster deployed from the files of examples/deploy, wherever its pods run."""

from __future__ import annotations

import asyncio
import base64
import json
import subprocess
import sys
from pathlib import Path

from tests.deploy.files import NAMESPACE, ROOT, Container, Probe, containers, services
from tests.deploy.pods import Pod, Site
from tests.support.clusters import DEADLINE_S, within


def provide_secrets(site: Site, variant: str) -> None:
    """As the guide or the service `secrets` does."""
    if variant.startswith("compose"):
        _python, _program, *arguments = services(variant)["secrets"]["command"]
        site.make_secrets(*(site.fitted(word, "") for word in arguments))
        return
    files = json.loads(site.make_secrets("--manifest"))["stringData"]
    _mount(files, site.secrets)
    if variant.endswith("forwarders"):
        stored = {"data": {name: base64.b64encode(value.encode()).decode() for name, value in files.items()}}
        derived = json.loads(site.make_secrets("--forwarder-manifest", stdin=json.dumps(stored)))
        assert derived["metadata"]["name"] == containers(variant)["forwarder"].secrets_source
        _mount(derived["stringData"], site.forwarder_secrets)


def _mount(files: dict[str, str], folder: Path) -> None:
    for name, value in files.items():
        (folder / name).write_text(value)
        (folder / name).chmod(0o400)


async def start(site: Site, container: Container) -> list[Pod]:
    """A pod at each of its name's addresses."""
    addresses = site.names[container.name]
    return [await site.start(container, address, f"{container.name}-{n}") for n, address in enumerate(addresses)]


async def serve_a_customer(site: Site, variant: str, workers: int) -> None:
    """Start everything, use the tool, the approval and the job, and stop. The store is running."""
    provide_secrets(site, variant)
    found = containers(variant)
    for name in found:
        site.give(name, {"worker": workers, "forwarder": 2}.get(name, 1))
    pods = [pod for container in found.values() if container.name != "worker" for pod in await start(site, container)]
    [server] = [pod for pod in pods if pod.container.name == "server"]
    await server.until(Probe(path="/healthz", port=8000))
    assert not await server.passes(server.container.probes[0]), "the server is ready without a worker"

    pods += await start(site, found["worker"])
    for pod in pods:
        for probe in pod.container.probes:
            await pod.until(probe)
    host = "server:8000" if variant.startswith("compose") else f"server.{NAMESPACE}.svc.cluster.local:8000"
    url = f"http://{server.address}:{site.port(8000)}"
    customer = [sys.executable, "-m", "tests.deploy.customer", url, host, site.secrets / "tokens"]
    command = [*site.inside(server.address), *customer]
    await asyncio.to_thread(subprocess.run, command, cwd=ROOT, check=True, timeout=DEADLINE_S)
    assert "zmqagents_peers" in (await pods[-1].get(Probe(path="/metrics", port=9464)))[1]

    await within(site.stop(), DEADLINE_S)
    printed = sorted(line for pod in pods if pod.container.name == "worker" for line in pod.program.lines)
    assert printed == ["Paying ann for order 17", "Telling ann that order 17 is refunded"]
