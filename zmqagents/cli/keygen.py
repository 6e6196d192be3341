"""``zmqagents keygen``: prints a new cluster key, or what is derived from one."""

from __future__ import annotations

import typer

from zmqagents.cli.target import Target
from zmqagents.config import RuntimeConfig
from zmqagents.errors import ConfigError
from zmqagents.keys import canonical_key, forwarder_key, is_self_chosen


def print_converted(target: Target) -> None:
    """Print the generated key that is equivalent to the target's first key."""
    config = _config_with_key(target, "no key to convert")
    typer.echo(canonical_key(config.cluster_keys()[0], config.cluster))


def print_forwarder_keys(target: Target) -> None:
    """Print a forwarder key for each of the target's keys, in their order."""
    config = _config_with_key(target, "a forwarder key is derived from the cluster key")
    if any(map(is_self_chosen, config.cluster_keys())):
        typer.echo(
            f"The cluster key is self-chosen, so this key fits only the cluster {config.cluster!r} (--cluster), and"
            " whoever has it can try guesses at the cluster key. Unless that is random, replace it first.",
            err=True,
        )
    for key in config.cluster_keys():
        typer.echo(forwarder_key(key, config.cluster))


def _config_with_key(target: Target, problem: str) -> RuntimeConfig:
    try:
        config = target.config()
    except ConfigError as error:
        raise typer.BadParameter(str(error)) from None
    if config.cluster_key is None:
        raise typer.BadParameter(f"{problem}: pass --key-file, or set ZMQAGENTS_CLUSTER_KEY")
    return config
