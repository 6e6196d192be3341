"""Gives each worker an instance id and ports of its own. There is one slot per worker, and a spare for reloads.

With the instance id ``shop``, the workers are ``shop-1``, ``shop-2`` and so on. Without mDNS or a forwarder, each
worker gets its siblings as seeds.

A reload uses the spare slot's ports, and frees them with one extra replacement.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from zmqagents.config import make_config
from zmqagents.errors import ConfigError

_WITH_PORT = re.compile(r"(\[.*\]|[^:]*):([0-9]+)")


class Slots:
    """The settings of the slots 0 to ``workers``. Raises ConfigError unless all of them are valid."""

    def __init__(self, workers: int, shared: Callable[[], Mapping[str, Any]]) -> None:
        """Assign the slots' ports.

        ``shared`` is called for each new worker, so that a reload picks up a changed key file.
        """
        self.workers = workers
        self._shared = shared
        self.config = config = make_config(shared()).labelled()
        ports = [port for port in (config.port, config.gossip_port, _port_of(config.metrics or "")) if port]
        if len(set(ports)) < len(ports):
            raise ConfigError("ZMQAGENTS_PORT, ZMQAGENTS_GOSSIP_PORT and ZMQAGENTS_METRICS need different ports")
        self.has_fixed_ports = bool(ports)
        self._stride = next(stride for stride in itertools.count(1) if _are_disjoint(ports, stride, workers + 1))
        try:
            make_config(self.settings(workers))
        except ConfigError as error:
            raise ConfigError(f"each worker, and one more for reloads, needs its own id and ports: {error}") from None

    def settings(self, slot: int, siblings: Sequence[str] = ()) -> dict[str, Any]:
        """Return the keyword arguments of a worker's runtime. ``siblings`` are the endpoints of running workers."""
        config, offset = self.config, slot * self._stride
        own = {
            "instance_id": f"{config.instance_id}-{slot + 1}",
            "port": config.port and config.port + offset,
            "gossip_port": config.gossip_port and config.gossip_port + offset,
            "metrics": config.metrics and _shifted(config.metrics, offset),
            "advertise": [_shifted(address, offset) for address in config.advertise],
        }
        if config.discovery == "none" and not config.forwarders():  # nothing else may introduce them
            own["seeds"] = list(dict.fromkeys([*config.seeds, *siblings]))
        return {**self._shared(), **{name: value for name, value in own.items() if value}}


def _are_disjoint(ports: Sequence[int], stride: int, count: int) -> bool:
    return len({port + slot * stride for port in ports for slot in range(count)}) == len(ports) * count


def _port_of(address: str) -> int:
    match = _WITH_PORT.fullmatch(address)
    return int(match[2]) if match else 0


def _shifted(address: str, offset: int) -> str:
    port = _port_of(address)
    return f"{address.rpartition(':')[0]}:{port + offset}" if port else address
