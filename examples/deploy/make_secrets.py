"""Generates the cluster key, the tokens of a customer and a manager, and the forwarders' key."""

import argparse
import base64
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from secrets import token_hex


def new_secrets() -> dict[str, str]:
    return {
        "cluster.key": subprocess.check_output(["zmqagents", "keygen"], text=True),
        "tokens": f"ann {token_hex(16)}\nboss {token_hex(16)} groups=managers\n",
    }


def forwarder_key(cluster_key_file: Path) -> str:
    return subprocess.check_output(["zmqagents", "keygen", "--forwarder", "--key-file", cluster_key_file], text=True)


def print_secret(name: str, files: dict[str, str]) -> None:
    print(json.dumps({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": files}))


parser = argparse.ArgumentParser(description=__doc__)
target = parser.add_mutually_exclusive_group(required=True)
target.add_argument("--folder", type=Path, help="for Compose: write the files that don't exist yet")
target.add_argument("--manifest", action="store_true", help="for Kubernetes: print the Secret `zmqagents`")
target.add_argument(
    "--forwarder-manifest",
    action="store_true",
    help="for Kubernetes: read that Secret as JSON from standard input, and print the Secret `forwarder`",
)
parser.add_argument("--forwarder-folder", type=Path, help="with --folder: write the forwarders' key there")
options = parser.parse_args()
if options.forwarder_folder and not options.folder:
    parser.error("--forwarder-folder needs --folder")

os.umask(0o077)
if options.manifest:
    print_secret("zmqagents", {**new_secrets(), "database.password": token_hex(16)})
elif options.forwarder_manifest:
    with tempfile.TemporaryDirectory() as folder:
        key_file = Path(folder, "cluster.key")
        key_file.write_bytes(base64.b64decode(json.load(sys.stdin)["data"]["cluster.key"]))
        print_secret("forwarder", {"forwarder.key": forwarder_key(key_file)})
else:
    for name, value in new_secrets().items():
        if not (options.folder / name).exists():
            (options.folder / name).write_text(value)
    if options.forwarder_folder:  # at every start, so that it follows a rotated cluster key
        (options.forwarder_folder / "forwarder.key").write_text(forwarder_key(options.folder / "cluster.key"))
    print("Log in with a token from: docker compose exec server cat /run/zmqagents/tokens")
