"""Generates the cluster key, and the tokens of a customer and a manager.

python make_secrets.py --folder PATH    for Compose: writes the files that don't exist yet
python make_secrets.py --manifest       for Kubernetes: prints a Secret, which has the database's password too
"""

import argparse
import json
import os
import subprocess
from pathlib import Path
from secrets import token_hex

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
target = parser.add_mutually_exclusive_group(required=True)
target.add_argument("--folder", type=Path)
target.add_argument("--manifest", action="store_true")
options = parser.parse_args()

secrets = {
    "cluster.key": subprocess.check_output(["zmqagents", "keygen"], text=True),
    "tokens": f"ann {token_hex(16)}\nboss {token_hex(16)} groups=managers\n",
}
if options.manifest:
    secrets["database.password"] = token_hex(16)
    print(json.dumps({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "zmqagents"}, "stringData": secrets}))
else:
    os.umask(0o077)
    for name, value in secrets.items():
        if not (options.folder / name).exists():
            (options.folder / name).write_text(value)
    print("Log in with a token from: docker compose exec server cat /run/zmqagents/tokens")
