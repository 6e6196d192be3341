"""The cluster that a command uses, from its options and the environment."""

from __future__ import annotations

import os
from dataclasses import dataclass
from typing import cast

from zmqagents.cli.options import Cluster, Discovery, Interfaces, KeyFile, Listen, Seeds, takes_options
from zmqagents.config import (
    RuntimeConfig,
    Settings,
    keys_from_environment,
    keys_from_file,
    make_config,
    new_instance_id,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    """What the command line says about the cluster. A key is never an argument, as ``ps`` shows those."""

    cluster: Cluster = None
    seeds: Seeds = None
    discovery: Discovery = None
    interfaces: Interfaces = None
    listen: Listen = None
    key_file: KeyFile = None

    def keys(self) -> dict[str, str]:
        """Return the keys by setting, from the key file or the environment.

        Raises ConfigError for an invalid file. Keys in variables are not validated.
        """
        if self.key_file is not None:
            return keys_from_file(self.key_file, "--key-file", for_member=True)
        return keys_from_environment(os.environ, for_member=True)

    def settings(self) -> Settings:
        """Return the settings from the options. Raises ConfigError for an invalid key file."""
        names = "cluster", "seeds", "discovery", "interfaces", "listen"
        given = {name: value for name in names if (value := getattr(self, name)) is not None}
        return cast("Settings", given if self.key_file is None else given | self.keys())

    def config(self) -> RuntimeConfig:
        """Return the configuration that a program would have in this environment. Raises ConfigError."""
        return make_config(self.settings())

    def guest_settings(self) -> Settings:
        """Return the settings for a guest process, without those that belong to another process.

        Those are its ports, its advertised addresses and its label: a second process with that label would
        replace it.
        """
        return {
            **self.settings(),
            "port": 0,
            "gossip_port": 0,
            "idle_timeout_s": 0,  # a command waits for the handlers of its own message only
            "advertise": (),
            "instance_id": f"zmqagents-{new_instance_id()}",
            "guest": True,
            "metrics": None,
            "state": None,  # it hosts no agent, and must work while the store is down
        }


takes_target = takes_options("target", Target)
