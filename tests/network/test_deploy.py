"""The manifests of examples/deploy, unmodified, on a network whose hosts are the pods.

Each pod has its own address and the manifest's ports; Service names resolve to the addresses of all pods behind them;
the secrets are mounted at the manifest's path; the root file system is read-only, and the process has no capabilities.
Unlike a real pod it runs as root, because the tests' Python may be accessible only to root. The store is
always Redis, because the tests' PostgreSQL doesn't listen on a network.
"""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.deploy.files import Container, Probe, containers
from tests.deploy.pods import REDIS_PORT, Site, new_site
from tests.deploy.stories import serve_a_customer
from tests.network.namespaces import Lab, lan
from tests.support.effort import soak
from tests.support.requirements import require_tool

pytestmark = [pytest.mark.network, pytest.mark.integration]

HOSTS = ("a", "b", "c", "d", "e", "f")

# In a mount namespace of its own; $1 is the folder of secrets, $2 where it is mounted, $3 the names.
CONFINE = """
set -e
mount --bind "$3" /etc/hosts
mount -t tmpfs -o mode=0755 tmpfs /run
cp -r "$1" "$2"
chmod 0400 "$2"/*
mount -o remount,ro /run
mount -o remount,bind,ro /
shift 3
exec setpriv --inh-caps=-all --bounding-set=-all --no-new-privs "$@"
"""

# Prints the status and the body of an HTTP answer; 0 if there is none.
FETCH = """
import sys, urllib.error, urllib.request
try:
    with urllib.request.urlopen(sys.argv[1], timeout=5) as answer:
        print(answer.status, answer.read().decode())
except urllib.error.HTTPError as error:
    print(error.code, error.read().decode())
except OSError:
    print(0, "")
"""


class NetworkSite(Site):
    """Pods are hosts of a lab."""

    def __init__(self, folder: Path, net: Lab) -> None:
        super().__init__(folder)
        self._net = net
        self._free = list(HOSTS)
        self._hosts: dict[str, str] = {}
        self._names = folder / "hosts"

    def port(self, number: int) -> int:
        """The same."""
        return number

    def give(self, name: str, count: int) -> list[str]:
        """Those of the next hosts; pods that start from now on know the name."""
        for _ in range(count):
            host = self._free.pop(0)
            self._hosts[self._net.address(host)] = host
            self.names.setdefault(name, []).append(self._net.address(host))
        known = [f"{address} {one}\n" for one, addresses in self.names.items() for address in addresses]
        self._names.write_text("127.0.0.1 localhost\n" + "".join(known))
        return self.names[name]

    def fitted(self, text: str, address: str) -> str:
        """The same."""
        return text

    def own(self, given: dict[str, str], address: str) -> dict[str, str]:
        """None."""
        return {}

    def inside(self, address: str) -> list[str]:
        """On the pod's host."""
        return self._net.inside(self._hosts[address])

    def prefix(self, container: Container, address: str) -> list[str]:
        """On the pod's host, confined."""
        secrets = self.forwarder_secrets if container.is_forwarder else self.secrets
        confined = ["unshare", "--mount", "sh", "-c", CONFINE, "sh", str(secrets), container.secrets]
        return [*self.inside(address), *confined, str(self._names)]

    async def get(self, address: str, probe: Probe) -> tuple[int, str]:
        """From the pod's host."""
        command = [*self._net.inside(self._hosts[address]), str(self.place.commands / "python"), "-c", FETCH]
        done = await asyncio.to_thread(
            subprocess.run,
            [*command, f"http://{address}:{probe.port}{probe.path}"],
            capture_output=True,
            text=True,
            check=True,
            timeout=20,
        )
        status, _, body = done.stdout.partition(" ")
        return int(status), body


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[NetworkSite]:
    require_tool("unshare")
    require_tool("setpriv")
    with lan(*HOSTS) as net:
        async with new_site(NetworkSite(tmp_path, net)) as made:
            yield made


@pytest.mark.parametrize("variant", soak("kubernetes", "kubernetes-forwarders"))
async def test_manifests_work_unmodified(site: NetworkSite, variant: str) -> None:
    await site.start_redis("redis")
    site.store_url = f"redis://redis:{REDIS_PORT}"
    await serve_a_customer(site, variant, workers=2)


async def test_pod_of_the_lab_can_write_nothing_to_its_root_file_system(site: NetworkSite) -> None:
    container = containers("kubernetes-forwarders")["forwarder"]
    (site.forwarder_secrets / "forwarder.key").touch()
    [address] = site.give("forwarder", 1)
    writing = ("python", "-c", "open('/written', 'w')")
    process = await site.run(container, writing, address, "forwarder-0")
    _, stderr = await process.communicate()
    assert b"Read-only file system" in stderr
