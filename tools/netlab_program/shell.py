"""Runs the programs that build a lab: ``ip`` and ``nft``, and reaches into its namespaces."""

from __future__ import annotations

import os
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

TIMEOUT_S = 10.0  # each takes milliseconds
NAMESPACES = Path("/var/run/netns")  # where ip keeps a file for each


class NetlabError(Exception):
    """A lab could not be created or changed; includes the system's error message."""


def run(*command: str, text: str = "") -> str:
    """The command's output. Raises NetlabError with its error output if it fails."""
    try:
        done = subprocess.run(command, input=text, capture_output=True, text=True, check=False, timeout=TIMEOUT_S)
    except OSError as error:
        raise NetlabError(f"{command[0]} can't be run ({error.strerror}): install iproute2 and nftables") from None
    if done.returncode:
        raise NetlabError(f"{' '.join(command)}: {(done.stderr or done.stdout).strip()}")
    return done.stdout


def namespaces() -> list[str]:
    """The names of all existing network namespaces."""
    return [line.split()[0] for line in run("ip", "netns", "list").splitlines() if line]


def socket_in(namespace: str, family: socket.AddressFamily, kind: socket.SocketKind) -> socket.socket:
    """A socket that belongs to that namespace. A thread of its own creates it, so the caller stays where it is."""

    def create() -> socket.socket:
        with (NAMESPACES / namespace).open("rb") as file:
            os.setns(file, os.CLONE_NEWNET)
        return socket.socket(family, kind)

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(create).result()
