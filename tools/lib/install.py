"""Installs packages with uv, from the indexes that pip is configured to use. Its arguments go to ``uv pip install``.

uv reads neither pip's configuration files nor its variables, so this program translates them. It runs in a new virtual
environment, which has only pip and uv.
"""

from __future__ import annotations

import argparse
import ast
import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

SECTIONS = ("global", "install", ":env:")  # a later one overrides an earlier one

# Variables, unlike arguments, keep the password in a URL out of the list of processes.
VARIABLES = {
    "index-url": ["UV_INDEX_URL"],
    "extra-index-url": ["UV_EXTRA_INDEX_URL"],
    "trusted-host": ["UV_INSECURE_HOST"],
    "constraint": ["UV_CONSTRAINT"],
    "cert": ["SSL_CERT_FILE"],
    "client-cert": ["SSL_CLIENT_CERT"],
    "proxy": ["HTTP_PROXY", "HTTPS_PROXY", "http_proxy", "https_proxy"],
    "retries": ["UV_HTTP_RETRIES"],
}
FLAGS = {"no-index": "--no-index", "no-cache-dir": "--no-cache"}
TRUE = {"1", "on", "t", "true", "y", "yes"}

# As pip does, take the best version that any index has. uv would stop at the first index that knows the name.
LIKE_PIP = {"UV_INDEX_STRATEGY": "unsafe-best-match", "UV_NO_CONFIG": "1"}


def pip_settings(listing: str) -> dict[str, str]:
    """The settings that apply to ``pip install``, from the output of ``pip config list``."""
    entries = [line.partition("=") for line in listing.splitlines()]
    return {
        key.removeprefix(f"{section}.").removeprefix("default-"): ast.literal_eval(value)
        for section in SECTIONS
        for key, _, value in entries
        if key.startswith(f"{section}.")
    }


def uv_environment(settings: Mapping[str, str], inherited: Mapping[str, str]) -> dict[str, str]:
    """The inherited variables, with pip's settings in place of uv's own."""
    environment = {
        name: value for name, value in inherited.items() if not name.startswith("UV_") or name == "UV_CACHE_DIR"
    }
    for setting, names in VARIABLES.items():
        if value := settings.get(setting):
            environment |= dict.fromkeys(names, value.strip().replace("\n", " "))
    if links := settings.get("find-links"):
        environment["UV_FIND_LINKS"] = ",".join(links.split())
    if timeout_s := settings.get("timeout"):
        environment["UV_HTTP_TIMEOUT"] = str(max(1, round(float(timeout_s))))
    return environment | LIKE_PIP


def main() -> None:
    """Replace this process with uv."""
    listing = subprocess.run(
        [sys.executable, "-m", "pip", "config", "list"], capture_output=True, text=True, check=True
    )
    settings = pip_settings(listing.stdout)
    # uv's --constraint would replace the configured constraints, where pip's adds to them. A URI has no spaces.
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--constraint", type=Path)
    options, arguments = parser.parse_known_args()
    if options.constraint:
        settings["constraint"] = f"{settings.get('constraint', '')} {options.constraint.resolve().as_uri()}"
    flags = [flag for setting, flag in FLAGS.items() if settings.get(setting, "").lower() in TRUE]
    command = [sys.executable, "-m", "uv", "pip", "install", "--python", sys.executable, *flags, *arguments]
    os.execve(sys.executable, command, uv_environment(settings, os.environ))  # noqa: S606


if __name__ == "__main__":
    main()
