"""Sets up a small real model that calls tools, for the tests, and runs a command beside it.

The first run downloads Granite 4.0 350M from Hugging Face, and llama.cpp from conda-forge, which needs micromamba.
Both stay in ~/.cache/zmqagents. The server listens on loopback, uses one thread, and ends with the command.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.support import real_model
from tests.support.cache import cached, uv

CONVERTER_PACKAGES = ["gguf<=0.19.0", "huggingface-hub<=2.8.0", "ml-dtypes<=0.7.0", "safetensors<=0.8.0"]
# A mirror of the hub may come with a timeout of decades. httpcore2 raises OverflowError for one above 24 days.
MAX_ETAG_TIMEOUT_S = 86_400


def _build_model(folder: Path) -> None:
    folder.mkdir()
    print(f"downloading and converting {real_model.NAME} into {folder}", file=sys.stderr)
    packages = [f"--with={package}" for package in CONVERTER_PACKAGES]
    program = (Path(__file__).with_name("convert.py"), real_model.NAME, real_model.WEIGHTS, real_model.REFUSAL)
    environment = os.environ | {"HF_HUB_DISABLE_TELEMETRY": "1", "HF_HUB_DISABLE_PROGRESS_BARS": "1"}
    if timeout_s := environment.get("HF_HUB_ETAG_TIMEOUT"):
        environment["HF_HUB_ETAG_TIMEOUT"] = str(min(int(timeout_s), MAX_ETAG_TIMEOUT_S))
    uv("run", "--no-project", "--isolated", "--python", sys.executable, *packages, *program, env=environment)


def _install_server(folder: Path) -> None:
    if not shutil.which("micromamba"):
        sys.exit("tools/real-model needs micromamba, to install llama.cpp")
    print(f"installing llama.cpp from conda-forge into {folder}", file=sys.stderr)
    options = ["--yes", "--quiet", "--prefix", str(folder), "--override-channels", "--channel", "conda-forge"]
    subprocess.run(["micromamba", "create", *options, f"llama.cpp={real_model.BUILD}=cpu*"], check=True)


def main() -> int:
    """Run the tool, and return its exit status."""
    parser = argparse.ArgumentParser(prog="tools/real-model", description=__doc__)
    parser.add_argument("--optional", action="store_true", help="exit with 0 if the hub refuses the model, as in CI")
    parser.add_argument(
        "command", nargs=argparse.REMAINDER, help="gets OPENAI_MODEL, OPENAI_BASE_URL and OPENAI_API_KEY"
    )
    arguments = parser.parse_args()
    if arguments.command and not shutil.which(arguments.command[0]):
        parser.error(f"there is no command {arguments.command[0]!r}")
    try:
        cached(real_model.WEIGHTS.parent.name, _build_model)
        cached(real_model.LLAMA_CPP.name, _install_server)
        if not arguments.command:
            return 0
        with real_model.serving() as environment:
            return subprocess.call(arguments.command, env=os.environ | environment)
    except subprocess.CalledProcessError:
        if not real_model.REFUSAL.exists():
            sys.exit("the set-up has failed; its output is above")
        print(f"the real model's tests will be skipped, since {real_model.REFUSAL.read_text()}", file=sys.stderr)
        return 0 if arguments.optional else 1
    except KeyboardInterrupt:
        return 130
