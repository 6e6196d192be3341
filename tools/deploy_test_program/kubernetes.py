"""The example in a namespace of a Kubernetes cluster."""

from __future__ import annotations

import json
import shlex
import time
from collections.abc import Callable
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

from tools.deploy_test_program.commands import DeployError, run
from tools.deploy_test_program.site import LOAD, READY_S, SERVED_TOO, Build, Event, Site

POLL_S = 1.5
BOTH = "deployment/worker", "deployment/server"
CONTAINER = "/spec/template/spec/containers/0"

LOAD_MANIFEST = """
{{apiVersion: v1, kind: Service, metadata: {{name: load}}, spec: {{selector: {{app: load}}, ports: [{{port: 9000}}]}}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{name: load}}
spec:
  selector: {{matchLabels: {{app: load}}}}
  template:
    metadata: {{labels: {{app: load}}}}
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 1
      securityContext: {{runAsNonRoot: true, seccompProfile: {{type: RuntimeDefault}}}}
      affinity:  # beside the store, so that any other node can be drained or lost
        podAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {{topologyKey: kubernetes.io/hostname, labelSelector: {{matchLabels: {{app: {store}}}}}}}
      containers:
        - name: load
          image: {image}
          args: [sleep, infinity]
          securityContext: {{allowPrivilegeEscalation: false, capabilities: {{drop: [ALL]}}}}
          resources: {{requests: {{cpu: 100m, memory: 256Mi}}}}
          volumeMounts: [{{name: secrets, mountPath: /run/zmqagents}}]
      volumes: [{{name: secrets, secret: {{secretName: zmqagents}}}}]
"""

# Even a forced deletion starts with SIGTERM, and leaves a worker time to hand its agents over.
KILL_WORKER = """
import json, os, signal, urllib.request
for worker in json.load(urllib.request.urlopen("http://127.0.0.1:8080/healthz"))["workers"]:
    os.kill(worker["pid"], signal.SIGKILL)
"""


class Kubernetes(Site):
    """Every command names the context and the namespace.

    Only two events reach beyond that namespace: the drain of a node, with ``drains``, and its loss by ``lose_command``.
    """

    title = "Kubernetes"

    def __init__(self, build: Build, context: str, *, drains: bool = False, lose_command: str | None = None) -> None:
        super().__init__()
        self._build = build
        self._prefix = ["kubectl", "--context", context, "--namespace", build.name]
        self._releases = count(2)
        self._store = "redis" if build.forwarder_image else "database"
        self._drains = drains
        self._lose_command = lose_command

    def start(self) -> None:
        """See ``Site``."""
        overlay = self._build.folder / "test"
        overlay.mkdir()
        (overlay / "load.yaml").write_text(LOAD_MANIFEST.format(image=self._build.image, store=self._store))
        (overlay / "kustomization.yaml").write_text(json.dumps(self._kustomization()))
        self._kubectl("create", "namespace", self._build.name)
        secret = run("docker", "run", "--rm", self._build.image, "python", "make_secrets.py", "--manifest")
        (overlay / "secret.json").write_text(secret)
        self._kubectl("create", "--filename", str(overlay / "secret.json"))
        if self._build.forwarder_image:
            self._create_forwarder_secret(overlay / "forwarder-secret.json")
        self._kubectl("apply", "--kustomize", str(overlay))
        self._settle()

    def remove(self) -> None:
        """See ``Site``."""
        self._kubectl("delete", "namespace", self._build.name, "--ignore-not-found")

    def load_command(self) -> list[str]:
        """See ``Site``."""
        url = f"http://server.{self._build.name}.svc:8000"
        return [*self._prefix, "exec", "--stdin", "deployment/load", "--", *LOAD, url]

    def planned(self) -> list[Event]:
        """See ``Site``."""
        forwarders = Event("roll forwarders", partial(self._change, "rollout", "restart", "deployment/forwarder"))
        return [
            Event("roll workers", partial(self._roll, "worker")),
            Event("roll servers", partial(self._roll, "server")),
            Event("roll back", partial(self._change, "rollout", "undo", *BOTH)),
            Event("scale", self._scale),
            *([forwarders] if self._build.forwarder_image else []),
            *([Event("drain a node", self._drain_node)] if self._drains else []),
        ]

    def unplanned(self, announce: Callable[..., object]) -> list[Event]:
        """See ``Site``."""

        def kill(role: str) -> None:
            victim = self._pod_of(role)
            if role == "worker":
                announce(do="kill", container=victim)
                self.execute(victim, "python", "-c", KILL_WORKER)
            self._change("delete", "pod", victim, "--force", "--grace-period=0")

        def restart_database() -> None:
            announce(do="outage")
            self._change("delete", "pod", self._pod_of(self._store))

        command = self._lose_command
        return [
            Event("kill a worker", partial(kill, "worker")),
            Event("kill a server", partial(kill, "server")),
            *([Event("lose a node", partial(self._lose_node, command, announce))] if command else []),
            Event("restart the database", restart_database),
        ]

    def containers(self) -> dict[str, str]:
        """See ``Site``."""
        running = (pod for pod in self._objects("Pod") if _is_ready(pod))
        roles = {pod["metadata"]["name"]: pod["metadata"]["labels"]["app"] for pod in running}
        return {name: role for name, role in roles.items() if role != "load"}

    def execute(self, container: str, *command: str) -> str:
        """See ``Site``."""
        return self._kubectl("exec", container, "--", *command)

    def logs(self) -> str:
        """See ``Site``."""
        warnings = self._kubectl("get", "events", "--field-selector", "type=Warning")
        lines = self._kubectl("logs", "--selector", "app", "--prefix", "--tail=-1", "--ignore-errors")
        return self._kubectl("get", "pods") + warnings + lines

    def _create_forwarder_secret(self, file: Path) -> None:
        """Derive it from the members' Secret, as the guide does."""
        members_secret = self._kubectl("get", "secret", "zmqagents", "--output", "json")
        container = "docker", "run", "--rm", "--interactive", self._build.image
        file.write_text(run(*container, "python", "make_secrets.py", "--forwarder-manifest", stdin=members_secret))
        self._kubectl("apply", "--filename", str(file))

    def _kustomization(self) -> dict[str, Any]:
        """Return an overlay that changes only the images, and serves the day's agents too."""
        image, forwarder_image = self._build.image, self._build.forwarder_image
        edits = [
            ("worker|server", "replace", f"{CONTAINER}/image", image),
            ("forwarder", "replace", f"{CONTAINER}/image", forwarder_image),
            *(("server", "add", f"{CONTAINER}/args/-", argument) for argument in SERVED_TOO),
        ]
        patches = [
            {
                "target": {"kind": "Deployment", "name": name},
                "patch": json.dumps([{"op": op, "path": path, "value": value}]),
            }
            for name, op, path, value in edits
            if value
        ]
        return {"resources": ["../forwarders" if forwarder_image else "../kubernetes", "load.yaml"], "patches": patches}

    def _roll(self, role: str) -> None:
        self._change("set", "env", f"deployment/{role}", f"RELEASE={next(self._releases)}")

    def _scale(self) -> None:
        for replicas in (3, 1, 2):
            self._change("scale", *BOTH, f"--replicas={replicas}")

    def _drain_node(self) -> None:
        node, _ = self._node_of_a_worker()
        try:
            self._change("drain", node, "--ignore-daemonsets", "--delete-emptydir-data", f"--timeout={READY_S}s")
        finally:
            self._kubectl("uncordon", node)

    def _lose_node(self, command: str, announce: Callable[..., object]) -> None:
        """Run the command, and replace the node's pods once Kubernetes has noticed. The node stays lost."""
        node, pods = self._node_of_a_worker()
        for pod in pods:
            announce(do="kill", container=pod)
        run(*shlex.split(command), node)
        try:
            self._kubectl("wait", "pod", *pods, "--for=condition=Ready=false", f"--timeout={READY_S}s")
        finally:  # Kubernetes would replace them only after five minutes, and they would block the namespace's removal
            self._kubectl("delete", "pod", *pods, "--force", "--grace-period=0", "--ignore-not-found")
        self._settle()

    def _node_of_a_worker(self) -> tuple[str, list[str]]:
        """Return a node that has a worker, but neither the store nor the load, and the names of our pods there."""
        roles: dict[str, dict[str, str]] = {}
        for pod in self._objects("Pod"):
            roles.setdefault(pod["spec"]["nodeName"], {})[pod["metadata"]["name"]] = pod["metadata"]["labels"]["app"]
        for node, pods in roles.items():
            if {"worker", self._store, "load"}.intersection(pods.values()) == {"worker"}:
                print(f"  {node} has {', '.join(pods)}", flush=True)
                return node, list(pods)
        raise DeployError("every worker shares its node with the store or the load; use a cluster with three nodes")

    def _pod_of(self, role: str) -> str:
        return next(name for name, found in self.containers().items() if found == role)

    def _change(self, *arguments: str) -> None:
        self._kubectl(*arguments)
        self._settle()

    def _settle(self) -> None:
        """Wait until all wanted pods are ready, and the others have gone."""
        until_s = time.monotonic() + READY_S
        while time.monotonic() < until_s:
            time.sleep(POLL_S)
            if all(map(_is_settled, self._objects("Deployment,StatefulSet,Pod"))):
                return
        raise DeployError(f"the pods are not ready after {READY_S} s")

    def _objects(self, kinds: str) -> list[Any]:
        """Return them, and note the pods that were killed for memory, since a rollout may be about to delete those."""
        found: list[Any] = json.loads(self._kubectl("get", kinds, "--output", "json"))["items"]
        for one in found:
            for container in one["status"].get("containerStatuses", ()):
                ends = (container[state].get("terminated", {}) for state in ("state", "lastState"))
                if any(end.get("reason") == "OOMKilled" for end in ends):
                    self.killed_for_memory.add(one["metadata"]["name"])
        return found

    def _kubectl(self, *arguments: str) -> str:
        return run(*self._prefix, *arguments)


def _is_ready(pod: Any) -> bool:
    is_ready = any(one["type"] == "Ready" and one["status"] == "True" for one in pod["status"].get("conditions", ()))
    return is_ready and "deletionTimestamp" not in pod["metadata"]


def _is_settled(found: Any) -> bool:
    status = found["status"]
    if found["kind"] == "Pod":
        return _is_ready(found)
    counts = {status.get(name) for name in ("replicas", "updatedReplicas", "readyReplicas")}
    return status.get("observedGeneration") == found["metadata"]["generation"] and counts == {found["spec"]["replicas"]}
