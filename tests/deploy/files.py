"""Parses examples/deploy: the command, environment and probes of each container, with and without the overlay.

It merges only what the overlay uses of Compose and Kustomize. tools/deploy-test runs the real programs.
"""

from __future__ import annotations

import functools
import json
import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

ROOT = Path(__file__).resolve().parents[2]
DEPLOY = ROOT / "examples" / "deploy"
KUBERNETES, OVERLAY = DEPLOY / "kubernetes", DEPLOY / "forwarders"
COMPOSE_FILES = [DEPLOY / "docker-compose.yml", OVERLAY / "docker-compose.yml"]
MANIFESTS = sorted(file for file in DEPLOY.glob("*/*.yaml") if file.name != "kustomization.yaml")
DOCKERFILES = {"zmqagents-example": DEPLOY / "Dockerfile", "zmqagents-forwarder": OVERLAY / "Dockerfile"}
VARIANTS = "compose", "compose-forwarders", "kubernetes", "kubernetes-forwarders"

SECRETS, FORWARDER_SECRETS = "/run/zmqagents", "/run/forwarder"
POD_NAME, NAMESPACE = "name-of-the-pod", "shop"

_PORT = re.compile(r":(\d+)(?=$|[,/'])")


@dataclass(frozen=True)
class Image:
    """The instructions of a Dockerfile's last stage."""

    file: Path
    instructions: tuple[tuple[str, str], ...]
    """Those of all stages, continued lines joined."""

    def last(self, keyword: str) -> str:
        """The last instruction of that kind; empty if there is none."""
        return next((rest for word, rest in reversed(self.instructions) if word == keyword), "")

    def command(self, arguments: Sequence[str] | None = None) -> tuple[str, ...]:
        """What a container runs; ValueError if that goes through a shell."""
        return (*json.loads(self.last("ENTRYPOINT") or "[]"), *(arguments or json.loads(self.last("CMD"))))

    def copied(self) -> list[tuple[list[str], str]]:
        """Sources in the build context, and destination, of each COPY of the last stage."""
        start = max(number for number, (word, _) in enumerate(self.instructions) if word == "FROM")
        found = [rest.split() for word, rest in self.instructions[start:] if word == "COPY" and "--from" not in rest]
        return [(words[:-1], words[-1]) for words in found]

    def variables(self) -> dict[str, str]:
        """ENV of the last stage, without PATH, which is about the image's file system."""
        pairs = (item.split("=", 1) for item in shlex.split(self.last("ENV")))
        return {name: value for name, value in pairs if name != "PATH"}


@dataclass(frozen=True)
class Probe:
    """A health probe: an HTTP path at a port, or a command."""

    path: str = ""
    port: int = 0
    command: tuple[str, ...] = ()


@dataclass(frozen=True)
class Container:
    """One container that runs an image of ours, in Compose or in a pod."""

    name: str
    variant: str
    image: Image
    command: tuple[str, ...]
    environment: Mapping[str, str]
    writable: tuple[str, ...]
    """The temporary file systems."""
    secrets: str
    """Where they are mounted."""
    secrets_source: str
    """The name of their volume or Secret."""
    probes: tuple[Probe, ...]
    """Readiness first."""
    ports: Mapping[str, int]
    """The names that a manifest gives to ports."""
    grace_s: float
    """From SIGTERM to SIGKILL."""

    def __str__(self) -> str:
        return f"{self.variant}:{self.name}"

    @property
    def is_forwarder(self) -> bool:
        """Whether it runs the forwarder, not a program of agents."""
        return self.command[0] == "zmqagents-forwarder"

    def listened(self) -> set[int]:
        """The ports in its arguments and settings."""
        own = self.environment.get("ZMQAGENTS_METRICS", ""), ":" + self.environment.get("ZMQAGENTS_PORT", "")
        return ports_in([*self.command, *own])

    def dialled(self) -> list[tuple[str, int]]:
        """Host and port of the forwarders and seeds."""
        texts = (self.environment.get("BROKER_URL", ""), self.environment.get("ZMQAGENTS_SEEDS", ""))
        return [(host, int(port)) for text in texts for host, port in re.findall(r"://([^:,]+):(\d+)", text)]


def ports_in(words: Sequence[str]) -> set[int]:
    """The ports of the addresses among these words."""
    return {int(port) for word in words for port in _PORT.findall(word)}


def image(name: str) -> Image:
    """The image of that name, with or without a tag."""
    file = DOCKERFILES[name.partition(":")[0]]
    lines = [line for line in file.read_text().splitlines() if not line.startswith("#")]
    text = "\n".join(lines).replace("\\\n", " ")
    words = (line.split(maxsplit=1) for line in text.splitlines() if line.strip())
    return Image(file, tuple((word, rest) for word, rest in words))


@functools.cache
def documents(file: Path) -> list[dict[str, Any]]:
    """Those of a YAML file."""
    return list(yaml.safe_load_all(file.read_text()))


def services(variant: str) -> dict[str, dict[str, Any]]:
    """The services of a Compose project."""
    merged: dict[str, dict[str, Any]] = {}
    for file in COMPOSE_FILES if variant.endswith("forwarders") else COMPOSE_FILES[:1]:
        for name, service in documents(file)[0]["services"].items():
            base = merged.get(name, {})
            environment = base.get("environment", {}) | service.get("environment", {})
            merged[name] = base | service | {"environment": environment}
    return merged


def kustomized(folder: Path) -> dict[tuple[str, str], dict[str, Any]]:
    """The objects that ``kubectl apply -k`` makes, by kind and name."""
    [kustomization] = documents(folder / "kustomization.yaml")
    found: dict[tuple[str, str], dict[str, Any]] = {}
    for path in ((folder / name).resolve() for name in kustomization["resources"]):
        found |= kustomized(path) if path.is_dir() else {_key(item): item for item in documents(path)}
    for generator in kustomization["configMapGenerator"]:
        key = "ConfigMap", generator["name"]
        base = found[key]["data"] if generator.get("behavior") == "merge" else {}
        found[key] = {"data": base | dict(literal.split("=", 1) for literal in generator["literals"])}
    for patch in (yaml.safe_load(one["patch"]) for one in kustomization.get("patches", ())):
        assert patch["$patch"] == "delete"
        del found[_key(patch)]
    return found


def objects(variant: str) -> dict[tuple[str, str], dict[str, Any]]:
    """Those of a variant on Kubernetes."""
    return kustomized(OVERLAY if variant.endswith("forwarders") else KUBERNETES)


def pod_of(workload: Mapping[str, Any]) -> dict[str, Any]:
    """The pods of a Deployment or StatefulSet."""
    return dict(workload["spec"]["template"]["spec"])


def redis_command() -> list[str]:
    """What runs the overlay's store."""
    return list(pod_of(kustomized(OVERLAY)["StatefulSet", "redis"])["containers"][0]["args"])


@functools.cache
def containers(variant: str) -> dict[str, Container]:
    """The workers, servers and forwarders, by name."""
    if variant.startswith("compose"):
        lasting = {name: one for name, one in services(variant).items() if name not in ("database", "secrets")}
        return {name: _of_service(name, variant, service) for name, service in lasting.items()}
    deployments = {name: item for (kind, name), item in objects(variant).items() if kind == "Deployment"}
    return {name: _of_pod(name, variant, pod_of(item)) for name, item in deployments.items()}


def _key(item: Mapping[str, Any]) -> tuple[str, str]:
    return item["kind"], item["metadata"]["name"]


def _of_service(name: str, variant: str, service: Mapping[str, Any]) -> Container:
    built = image(service["image"])
    [(volume, secrets, mode)] = [one.split(":") for one in service["volumes"]]
    assert mode == "ro"
    return Container(
        name=name,
        variant=variant,
        image=built,
        command=built.command(service.get("command")),
        environment=built.variables() | service["environment"],
        writable=tuple(service.get("tmpfs", ())),
        secrets=secrets,
        secrets_source=volume,
        probes=(Probe(command=tuple(service["healthcheck"]["test"][1:])),),
        ports={},
        grace_s=float(service.get("stop_grace_period", "10s").removesuffix("s")),
    )


def _of_pod(name: str, variant: str, pod: Mapping[str, Any]) -> Container:
    [container] = pod["containers"]
    built = image(container["image"])
    environment = built.variables()
    for source in container.get("envFrom", ()):
        if "configMapRef" in source:
            environment |= objects(variant)["ConfigMap", source["configMapRef"]["name"]]["data"]
    environment |= {one["name"]: _value(one) for one in container["env"]}
    arguments = [re.sub(r"\$\((\w+)\)", lambda found: environment[found[1]], one) for one in container.get("args", ())]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    gets = [container[kind]["httpGet"] for kind in ("readinessProbe", "livenessProbe")]
    mounts = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
    [secrets] = [volume for volume in pod["volumes"] if "secret" in volume]
    pre_stop_s = float(container["lifecycle"]["preStop"]["exec"]["command"][1]) if "lifecycle" in container else 0
    return Container(
        name=name,
        variant=variant,
        image=built,
        command=built.command(arguments),
        environment=environment,
        writable=tuple(mounts[volume["name"]] for volume in pod["volumes"] if "emptyDir" in volume),
        secrets=mounts[secrets["name"]],
        secrets_source=secrets["secret"]["secretName"],
        probes=tuple(Probe(path=get["path"], port=ports[get["port"]]) for get in gets),
        ports=ports,
        grace_s=pod["terminationGracePeriodSeconds"] - pre_stop_s,
    )


def _value(variable: Mapping[str, Any]) -> str:
    """A literal value, or what stands for one that the cluster provides."""
    if "value" in variable:
        return str(variable["value"])
    if "secretKeyRef" in variable["valueFrom"]:
        return "password"
    return {"metadata.name": POD_NAME, "metadata.namespace": NAMESPACE}[variable["valueFrom"]["fieldRef"]["fieldPath"]]
