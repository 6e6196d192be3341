"""Bare sockets that have the key of a cluster."""

import zmq
from zmq.utils import z85

from zmqagents.keys import curve_secret
from zmqagents.user_key import user_key


def give_key(socket: zmq.Socket[bytes], cluster: str, key: str | None = None, *, is_server: bool = False) -> None:
    """Make the socket speak CURVE with this cluster key, by default with the user key."""
    secret = z85.encode(curve_secret(key or user_key(), cluster))
    socket.curve_secretkey, socket.curve_publickey = secret, zmq.curve_public(secret)
    if is_server:
        socket.curve_server = True
    else:
        socket.curve_serverkey = zmq.curve_public(secret)
