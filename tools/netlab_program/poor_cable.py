"""Puts a relay into a cable, and sends it commands.

node ── cable ── bridge of the cable ── TAP ── relay ── TAP ── bridge of the network
"""

from __future__ import annotations

import json
import socket
import sys

from tools.netlab_program import relay
from tools.netlab_program.shell import NAMESPACES, TIMEOUT_S, NetlabError, run, socket_in


class PoorCable:
    """A cable that ends in the namespace ``switch``, at the bridge ``network``. The first command starts its relay."""

    def __init__(self, switch: str, cable: str, network: str) -> None:
        self._switch = switch
        self._cable = cable
        self._network = network

    def tell(self, command: str, **arguments: float) -> None:
        """Return once the relay has applied the command. Raises NetlabError."""
        address = relay.address_of(self._cable)
        try:
            with socket_in(self._switch, socket.AF_UNIX, socket.SOCK_DGRAM) as control:
                control.settimeout(TIMEOUT_S)
                control.bind("")  # any free name, for the response
                if control.connect_ex(address):
                    self._insert_relay()
                    control.connect(address)
                control.send(json.dumps([command, arguments]).encode())
                control.recv(relay.MESSAGE_BYTES)
        except OSError as error:
            raise NetlabError(f"the relay of {self._cable} in {self._switch} can't be reached: {error}") from None

    def _insert_relay(self) -> None:
        script = (sys.executable, "-I", "-S", relay.__file__)
        run("ip", "netns", "exec", self._switch, *script, self._cable, str(NAMESPACES / self._switch))
        node, network = relay.devices_of(self._cable)
        bridge = f"{self._cable}-br"
        steps = [f"link add {bridge} type bridge mcast_snooping 0"]
        # Without an IPv6 address, the devices send no packets of their own.
        steps += [f"link set {device} addrgenmode none" for device in (bridge, node, network)]
        steps += [
            f"link set {bridge} up",
            f"link set {node} master {bridge} up",
            f"link set {network} master {self._network} up",
            f"link set {self._cable} master {bridge}",
        ]
        run("ip", "-n", self._switch, "-batch", "-", text="\n".join(steps) + "\n")
