"""Ports for programs that must be told theirs before they start."""

import socket
import sys


def free_port(host: str = "127.0.0.1") -> int:
    """Return a port that is free on 127.0.0.1, or on all addresses if ``host`` is "".

    Parallel tests ask the system for ports all the time, and could get this one before its program has bound it. So on
    Linux, a closed connection stays on it (TIME_WAIT). For a minute, the system then gives the port only to a server
    that names it and sets SO_REUSEADDR, as servers do.
    """
    with socket.socket() as probe:
        probe.bind((host, 0))
        port: int = probe.getsockname()[1]
        if sys.platform == "linux":
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            address = "127.0.0.1", port
            with socket.create_server(address) as listener, socket.create_connection(address):
                listener.accept()[0].close()  # the end that closes first is the one that stays
    return port
