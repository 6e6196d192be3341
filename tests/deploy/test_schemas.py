"""The files of examples/deploy are valid against the Kubernetes and Compose schemas."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.deploy.files import COMPOSE_FILES, KUBERNETES, MANIFESTS
from tests.support.effort import soak
from tests.support.timeouts import DEADLINE_S

OLDEST, NEWEST = "1.27", "1.37"  # of Kubernetes; fields that we use may come and go between them

_COMPOSE_SCHEMA = ("-m", "check_jsonschema", "--builtin-schema", "vendor.compose-spec")


def judge(*command: str | Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=DEADLINE_S)


def judge_manifests(version: str, *files: Path) -> subprocess.CompletedProcess[str]:
    return judge(sys.executable, "-m", "kubernetes_validate", "--strict", "--kubernetes-version", version, *files)


@pytest.mark.parametrize("version", [NEWEST, *soak(OLDEST)])
def test_manifests_are_valid_in_kubernetes(version: str) -> None:
    judged = judge_manifests(version, *MANIFESTS)
    assert judged.returncode == 0, judged.stdout + judged.stderr


@pytest.mark.soak
def test_manifest_validator_rejects_an_unknown_field(tmp_path: Path) -> None:
    wrong = tmp_path / "wrong.yaml"
    wrong.write_text((KUBERNETES / "worker.yaml").read_text().replace("replicas:", "replica:"))
    assert judge_manifests(NEWEST, wrong, MANIFESTS[0]).returncode != 0


def test_compose_files_are_valid() -> None:
    judged = judge(sys.executable, *_COMPOSE_SCHEMA, *COMPOSE_FILES)
    assert judged.returncode == 0, judged.stdout + judged.stderr


@pytest.mark.soak
def test_compose_validator_rejects_an_unknown_key(tmp_path: Path) -> None:
    wrong = tmp_path / "docker-compose.yml"
    wrong.write_text(COMPOSE_FILES[0].read_text().replace("replicas:", "replica:"))
    assert judge(sys.executable, *_COMPOSE_SCHEMA, wrong).returncode != 0
