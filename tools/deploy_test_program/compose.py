"""The example as a Compose project."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from functools import partial

from tools.deploy_test_program.commands import run
from tools.deploy_test_program.site import LOAD, READY_S, SERVED_TOO, Build, Event, Site

OVERRIDE = """
services:
  secrets: {{image: {image}}}
  worker: {{image: {image}, build: !reset null, environment: {{RELEASE: "${{RELEASE}}"}}}}
  server: {{image: {image}, ports: !reset [], command: {serve}}}
  load:
    image: {image}
    pull_policy: never
    init: true
    command: [sleep, infinity]
    volumes: ["secrets:/run/zmqagents:ro"]
"""
FORWARDERS = """
  forwarder-1: {{image: {image}, build: !reset null}}
  forwarder-2: {{image: {image}}}
"""


class Compose(Site):
    """It publishes no port."""

    title = "Compose"

    def __init__(self, build: Build) -> None:
        super().__init__()
        self._build = build
        self._files = ["docker-compose.yml", *(["forwarders/docker-compose.yml"] if build.forwarder_image else [])]
        self._release = 1

    def start(self) -> None:
        """See ``Site``."""
        serve = json.loads(self._compose("config", "--format", "json"))["services"]["server"]["command"]
        override = OVERRIDE.format(image=self._build.image, serve=json.dumps([*serve, *SERVED_TOO]))
        if self._build.forwarder_image:
            override += FORWARDERS.format(image=self._build.forwarder_image)
        (self._build.folder / "test.yml").write_text(override)
        self._files.append("test.yml")
        self._up()

    def remove(self) -> None:
        """See ``Site``."""
        self._compose("down", "--volumes", "--remove-orphans", "--timeout", "0")

    def load_command(self) -> list[str]:
        """See ``Site``."""
        [container] = self._ids("load")
        return ["docker", "exec", "--interactive", container, *LOAD, "http://server:8000"]

    def planned(self) -> list[Event]:
        """See ``Site``."""
        return [
            Event("roll workers", partial(self._roll, +1)),
            Event("roll back", partial(self._roll, -1)),
            Event("scale", self._scale),
        ]

    def unplanned(self, announce: Callable[..., object]) -> list[Event]:
        """See ``Site``. The only server has no stand-in, so its restart is an outage."""

        def kill_worker() -> None:
            victim = self._ids("worker")[0]
            announce(do="kill", container=victim)
            run("docker", "kill", victim)
            self._up("--no-deps", "--no-recreate", "worker")

        def restart(service: str) -> None:
            if service == "database":
                announce(do="outage")
            self._compose("restart", "--no-deps", service)
            self._up("--no-deps", "--no-recreate", service)

        return [
            Event("kill a worker", kill_worker),
            Event("restart the server", partial(restart, "server")),
            Event("restart the database", partial(restart, "database")),
        ]

    def containers(self) -> dict[str, str]:
        """See ``Site``."""
        roles = {}
        for one in json.loads(run("docker", "inspect", *self._compose("ps", "--all", "--quiet").split())):
            name, role = one["Config"]["Hostname"], one["Config"]["Labels"]["com.docker.compose.service"]
            if one["State"]["OOMKilled"]:
                self.killed_for_memory.add(name)
            if one["State"]["Status"] == "running" and role != "load":
                roles[name] = role
        return roles

    def execute(self, container: str, *command: str) -> str:
        """See ``Site``."""
        return run("docker", "exec", container, *command)

    def logs(self) -> str:
        """See ``Site``."""
        return self._compose("ps", "--all") + self._compose("logs", "--no-color")

    def _roll(self, releases: int) -> None:
        self._release += releases
        self._run("sh", "release.sh")

    def _scale(self) -> None:
        for replicas in (3, 1, 2):
            self._up("--no-deps", "--no-recreate", "--scale", f"worker={replicas}", "worker")

    def _ids(self, service: str) -> list[str]:
        """Return the short ids, which are the containers' host names."""
        return [one[:12] for one in self._compose("ps", "--quiet", service).split()]

    def _up(self, *arguments: str) -> None:
        self._compose("up", "--wait", "--wait-timeout", str(READY_S), *arguments)

    def _compose(self, *arguments: str) -> str:
        return self._run("docker", "compose", *arguments)

    def _run(self, *command: str) -> str:
        variables = {
            "COMPOSE_PROJECT_NAME": self._build.name,
            "COMPOSE_FILE": os.pathsep.join(self._files),
            "RELEASE": str(self._release),
        }
        return run(*command, folder=self._build.folder, variables=variables)
