"""Bare sockets and state folders that have the key of a cluster."""

import shutil
from pathlib import Path

import zmq
from zmq.utils import z85

from zmqagents.keys import curve_secret
from zmqagents.user_key import key_file, user_key, user_secret


def give_key(socket: zmq.Socket[bytes], cluster: str, key: str | None = None, *, is_server: bool = False) -> None:
    """Make the socket speak CURVE with this cluster key, by default with the user key."""
    secret = z85.encode(curve_secret(key, cluster) if key else user_secret(user_key()))
    socket.curve_secretkey, socket.curve_publickey = secret, zmq.curve_public(secret)
    if is_server:
        socket.curve_server = True
    else:
        socket.curve_serverkey = zmq.curve_public(secret)


def state_home(folder: Path) -> str:
    """An XDG_STATE_HOME with default stores of its own, whose processes still meet those of the tests."""
    user_key()
    (folder / "zmqagents").mkdir(parents=True, exist_ok=True)
    shutil.copy(key_file(), folder / "zmqagents")
    return str(folder)
