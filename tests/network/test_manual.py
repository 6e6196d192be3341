"""The commands of the quick start, docs/networking.md and docs/lan.md connect machines, as printed."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.network.namespaces import Lab, lab
from tests.support.processes import ROOT
from tests.support.timeouts import DEADLINE_S
from tools.netlab_program.shell import run
from tools.netlab_program.topologies import Topology, flat, nat
from zmqagents.keys import make_key

pytestmark = [pytest.mark.network, pytest.mark.slow]

QUICK_START = (ROOT / "docs/quickstart.md").read_text()
NETWORKING = (ROOT / "docs/networking.md").read_text()
ANSWER = "Answer(text='worker/default says HELLO')"
# The hosts run no SSH server. Each has a folder of its name, so `scp FILES HOST:` becomes a local copy.
SCP = 'scp() { local host="${!#}"; cp "${@:1:$#-1}" "../${host%:}/"; }\n'


def commands(page: str, heading: str) -> list[str]:
    section = page.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    return re.findall(r"```sh\n(.*?)```", section, re.DOTALL)


@dataclass
class Machine:
    """A host with its own folder, whose shell has none of the tester's settings."""

    net: Lab
    name: str
    folder: Path
    shells: contextlib.ExitStack

    def save_programs(self, page: str = QUICK_START) -> None:
        for name, code in re.findall(r"`(\w+\.py)`:\n\n```python\n(.*?)```", page, re.DOTALL):
            (self.folder / name).write_text(code)

    def serve(self, script: str) -> None:
        """Start the commands, and return once something listens on this machine."""
        shell = self._start(script)
        until_s = time.monotonic() + DEADLINE_S
        while not run(*self.net.inside(self.name), "ss", "--no-header", "--listening", "--tcp"):
            assert shell.poll() is None, self._printed()
            assert time.monotonic() < until_s, self._printed()
            time.sleep(0.2)

    def output_of(self, script: str) -> str:
        """Run the commands, which must all succeed."""
        assert self._start(script).wait(2 * DEADLINE_S) == 0, self._printed()
        return self._printed()

    def _printed(self) -> str:
        return self.folder.with_suffix(".log").read_text()

    def _start(self, script: str) -> subprocess.Popen[bytes]:
        environment = {
            "HOME": str(self.folder),
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT),
            "ZMQAGENTS_DOCTOR_FRAMEWORKS": "none",  # the quick start installs none
        }
        command = [*self.net.inside(self.name), "bash", "-e", "-c", SCP + script]
        with self.folder.with_suffix(".log").open("w") as log:
            shell = subprocess.Popen(command, cwd=self.folder, env=environment, stdout=log, stderr=log)
        return self.shells.enter_context(shell)


@contextlib.contextmanager
def machines(topology: Topology, folder: Path, *names: str) -> Iterator[list[Machine]]:
    # The lab goes first, which kills the shells that the stack then waits for.
    with contextlib.ExitStack() as shells, lab(topology) as net:
        for name in names:
            (folder / name).mkdir()
        yield [Machine(net, name, folder / name, shells) for name in names]


def test_quick_start_answers_on_a_second_machine_and_doctor_finds_no_problem(tmp_path: Path) -> None:
    on_first, on_second = commands(QUICK_START, "Run it on two machines")
    with machines(flat(("first", "second")), tmp_path, "first", "second") as (first, second):
        first.save_programs()
        first.serve(on_first)
        printed = second.output_of(on_second)
    assert ANSWER in printed
    assert "1 other in cluster 'quickstart'" in printed
    assert " 0 failed, 0 with warnings" in printed


def test_worker_with_a_key_answers_a_machine_that_has_a_copy(tmp_path: Path) -> None:
    [recipe] = commands(NETWORKING, "Use a key")
    with machines(flat(("a", "b")), tmp_path, "a", "b") as (first, second):
        first.save_programs()
        first.serve(recipe)
        shutil.copytree(first.folder, second.folder, dirs_exist_ok=True)
        assert ANSWER in second.output_of("ZMQAGENTS_CLUSTER_KEY_FILE=cluster.key python coordinator.py")


def test_forwarder_connects_the_quick_start_across_two_routers(tmp_path: Path) -> None:
    derive, forwarder, worker, coordinator = commands(NETWORKING, "NAT and forwarders")
    key = make_key()
    with machines(nat(), tmp_path, "out1", "left1", "right1") as (outside, left, right):
        for machine in (left, right):
            machine.save_programs()
            (machine.folder / "cluster.key").touch(0o600)
            (machine.folder / "cluster.key").write_text(key)
        (tmp_path / outside.net.address("out1")).symlink_to(outside.folder)  # for scp
        left.output_of(derive)
        assert [file.name for file in outside.folder.iterdir()] == ["forwarder.key"]
        outside.serve(forwarder)
        left.serve(worker)
        assert ANSWER in right.output_of(coordinator)


def test_error_and_doctor_name_the_address_behind_two_firewalls(tmp_path: Path) -> None:
    rules = (
        "add table inet wall; add chain inet wall input {type filter hook input priority 0;};"
        " add rule inet wall input iifname eth0 tcp flags == syn drop"
    )
    settings = f"export ZMQAGENTS_CLUSTER_KEY={make_key()}; "
    with machines(flat(("a", "b")), tmp_path, "a", "b") as (first, second):
        for machine in (first, second):
            machine.save_programs()
            run(*machine.net.inside(machine.name), "nft", rules)
        first.serve(settings + "python worker.py")
        clue = rf"mDNS has shown a process at tcp://{first.net.address('a')}:\d+, which accepts no connection"
        error = second.output_of(settings + "! python coordinator.py")
        findings = second.output_of(settings + "zmqagents doctor --cluster quickstart")
    assert re.search(f"AgentNotFound: .*{clue}: .* firewall", error)
    assert re.search(f"warn +firewalls: {clue}", findings)


def test_lan_example_prefers_the_fast_box_and_asks_each_box_once(tmp_path: Path) -> None:
    page = (ROOT / "docs/lan.md").read_text()
    [script] = commands(page, "Run the example")
    with machines(flat(), tmp_path, "c") as [laptop]:
        laptop.save_programs(page)
        # This test has its own network, since a user's may exist under the name "flat".
        script = re.sub(r"tools/netlab (up|down) flat", "", script)
        script = re.sub(r"tools/netlab exec flat (\w)", lambda found: " ".join(laptop.net.inside(found[1])), script)
        printed = laptop.output_of(script)
    gpu, garage = map(int, re.search(r"Counter\({'gpu': (\d+), 'garage': (\d+)}\)", printed).groups())
    assert gpu > garage == 20 - gpu
    assert sorted(re.findall(r"(\w+) has \d+ cores", printed)) == ["garage", "gpu"]
