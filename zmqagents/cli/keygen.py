"""``zmqagents keygen``: prints or saves a new cluster key, or what is derived from one."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import typer

from zmqagents.cli.output_file import OutputFile
from zmqagents.cli.session import CommandError
from zmqagents.cli.target import Target
from zmqagents.config import RuntimeConfig, keys_from_file
from zmqagents.errors import ConfigError
from zmqagents.keys import canonical_key, forwarder_key, is_forwarder_key, is_self_chosen


def converted_key(target: Target) -> str:
    """Return the generated key that is equivalent to the target's first key."""
    config = _config_with_key(target, "no key to convert")
    return canonical_key(config.cluster_keys()[0], config.cluster)


def forwarder_keys(target: Target) -> list[str]:
    """Return a forwarder key for each of the target's keys, in their order."""
    config = _config_with_key(target, "a forwarder key is derived from the cluster key")
    if any(map(is_self_chosen, config.cluster_keys())):
        typer.echo(
            f"The cluster key is self-chosen, so this key fits only the cluster {config.cluster!r} (--cluster), and"
            " whoever has it can try guesses at the cluster key. Unless that is random, replace it first.",
            err=True,
        )
    return [forwarder_key(key, config.cluster) for key in config.cluster_keys()]


def save_keys(keys: list[str], name: str) -> None:
    """Write the keys to a new file. Raises CommandError.

    Forwarder keys may replace others, as in each round of a key rotation, since those can be derived again.
    """
    with closing(OutputFile(name)) as file:
        is_renewal = is_forwarder_key(keys[0]) and _has_only_forwarder_keys(file.path)
        if file.path.exists() and not is_renewal:
            raise CommandError(
                f"--output {name} exists, and may hold a key that is in use: delete it, or name another file"
            )
        file.write("".join(f"{key}\n" for key in keys))
        file.save(replace=is_renewal)


def _has_only_forwarder_keys(path: Path) -> bool:
    try:
        return all(map(is_forwarder_key, keys_from_file(str(path), "--output").values()))
    except ConfigError:
        return False


def _config_with_key(target: Target, problem: str) -> RuntimeConfig:
    try:
        config = target.config()
    except ConfigError as error:
        raise typer.BadParameter(str(error)) from None
    if config.cluster_key is None:
        raise typer.BadParameter(f"{problem}: pass --key-file, or set ZMQAGENTS_CLUSTER_KEY")
    return config
